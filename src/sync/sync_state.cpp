#include "src/sync/sync_state.hpp"

#include <algorithm>
#include <cstring>

#include "compressors/rules.hpp"
#include "src/session/session.hpp"
#include "src/sync/plan.hpp"

namespace tersum {
namespace {

/// Error Mismatch, on all ranks, unless all say the same.
void agree_on(Communicator communicator, const std::string& text) {
  constexpr std::size_t kBytes = 512;
  std::string mine = text;
  mine.resize(kBytes);
  std::vector<char> all(kBytes * static_cast<std::size_t>(communicator.size()));
  communicator.all_gather(mine.data(), all.data(), kBytes, DType::UInt8).wait();
  for (int rank = 1; rank < communicator.size(); ++rank) {
    const char* const theirs = all.data() + kBytes * static_cast<std::size_t>(rank);
    if (std::memcmp(theirs, all.data(), kBytes) == 0) continue;
    throw Error(Code::Mismatch, "ranks synchronise in different ways: rank 0 by " +
                                    std::string(all.data(), strnlen(all.data(), kBytes)) +
                                    "; rank " + std::to_string(rank) + " by " +
                                    std::string(theirs, strnlen(theirs, kBytes)));
  }
}

std::vector<Gradient> like_the_model(const sync::Scene& scene) {
  std::vector<Gradient> gradients;
  for (const SyncParameter& parameter : scene.model.parameters()) {
    Gradient& gradient = gradients.emplace_back();
    gradient.key = parameter.key;
    gradient.count = parameter.data.count;
    gradient.dtype = parameter.data.dtype;
    gradient.memory = scene.model.memory().type();
    gradient.shape = parameter.shape;
    gradient.position = static_cast<int>(gradients.size());
  }
  return gradients;
}

GradientExchange exchange_of_gradients(const sync::Scene& scene) {
  ExchangeOptions options;
  // Otherwise only a warm-up exchanges gradients, which is no reason to warn that they are dense.
  if (scene.plan.content != SyncContent::Gradients)
    options.compressor = scene.communicator.config().compressor;
  if (scene.plan.content == SyncContent::Gradients && !scene.plan.compressor.empty())
    options.compressor = scene.plan.compressor;
  if (scene.plan.content == SyncContent::Gradients && !scene.plan.rules.empty())
    options.compressor_rules = scene.plan.rules;
  GradientExchange exchange(scene.communicator, like_the_model(scene), options);
  scene.warn_of_momentum(exchange, scene.model.parameters().size(),
                         "the compressor of the sync method's gradients applies momentum, and nothing "
                         "undoes it: use SGD with momentum=0, or a compressor without momentum");
  return exchange;
}

bool averages_gradients(const SyncPlan& plan) {
  return plan.content == SyncContent::Gradients || plan.warmup > 0;
}

void warn_of_idle_rules(const sync::Scene& scene) {
  if (scene.rank() != 0 || scene.plan.content == SyncContent::Gradients) return;
  std::vector<std::string> keys;
  for (const SyncParameter& parameter : scene.model.parameters()) keys.push_back(parameter.key);
  for (const std::string& note :
       compressors::CompressorRules("none", scene.plan.rules, 0).without_match(keys))
    scene.communicator.state()->session->engine().logger().warn(note);
}

std::unique_ptr<sync::Method> choose_method(sync::Scene& scene) {
  if (scene.plan.content == SyncContent::Gradients) return nullptr;
  if (scene.plan.graph == SyncGraph::All) return sync::make_together(scene);
  if (scene.plan.graph == SyncGraph::Pairs) return sync::make_pairs(scene);
  if (scene.plan.graph == SyncGraph::Server) return sync::make_served(scene);
  return scene.plan.content == SyncContent::Deltas ? sync::make_compressed_gossip(scene)
                                                   : sync::make_gossip(scene);
}

/// Throws Error Unsupported for pairs and servers.
sync::ResumableMethod& resumable(sync::Method& method, const std::string& call) {
  if (auto* const found = dynamic_cast<sync::ResumableMethod*>(&method)) return *found;
  throw Error(Code::Unsupported, call +
                                     ": the ranks of this method meet at any time; call average(), "
                                     "save the model, and begin anew");
}

}  // namespace

void sync::Scene::warn_of_momentum(const GradientExchange& exchange, std::size_t gradients,
                                   const char* text) const {
  for (std::size_t index = 0; index < gradients && rank() == 0; ++index)
    if (exchange.momentum(index) != 0)
      return communicator.state()->session->engine().logger().warn(text);
}

SyncState::SyncState(const Communicator& communicator, std::vector<SyncParameter> parameters,
                     const SyncPlan& given, sync::MakeAveraging elsewhere)
    : scene_{Communicator(communicator.state()), given,
             sync::FlatModel(std::move(parameters), given,
                             averages_gradients(given) && !elsewhere)} {
  sync::check(plan());
  scene_.elsewhere = std::move(elsewhere);
  const bool on_host = scene_.model.memory().type() == MemoryType::Host;
  agree_on(communicator, std::to_string(scene_.model.parameters().size()) + " tensors with " +
                             std::to_string(scene_.model.count()) + " elements" +
                             (on_host ? ", " : " on a GPU (offload=all goes with CPUs), ") +
                             sync::describe(plan()));
  if (communicator.rank() == 0)
    communicator.state()->session->engine().logger().info("sync: " + sync::describe(plan()));
  warn_of_idle_rules(scene_);
  try {
    if (averages_gradients(plan()) && !scene_.elsewhere)
      gradients_ = exchange_of_gradients(scene_);
    method_ = choose_method(scene_);
    if (scene_.elsewhere) {
      ExchangeOptions dense;
      dense.compressor = "none";
      dense.compressor_rules = "";
      dense.counts_steps = false;
      mean_ = scene_.elsewhere(like_the_model(scene_), dense);
    }
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory || on_host) throw;
    throw Error(error.code(), error.status().message() +
                                  "; with offload=all the method takes no memory of the GPU");
  }
  begin();
}

template <class Call>
void SyncState::with_all(const Call& call) {
  scene_.model.memory().wait(scene_.stream);
  std::vector<Work> works;
  for (const SyncParameter& parameter : scene_.model.parameters())
    works.push_back(call(parameter.data));
  for (const Work& work : works) work.wait();
}

void SyncState::begin() {
  with_all([&](const Elements& data) {
    return scene_.communicator.broadcast(data.data, data.count, data.dtype, 0);
  });
  if (method_has_begun()) method_->begin(step_);
}

void SyncState::before_update() {
  if (!needs_gradients()) return;
  if (!gradients_) {
    throw Error(Code::Unsupported,
                "in an elastic job the program averages gradients itself: while needs_gradients(), "
                "make a step with an exchange of ElasticJob::add_exchange() in place of this call");
  }
  std::vector<Submission> all;
  for (const SyncParameter& parameter : scene_.model.parameters())
    all.push_back({all.size(), parameter.gradient});
  try {
    gradients_->submit(all, scene_.stream);
    gradients_->wait_all();
    gradients_->commit();
  } catch (const Error&) {
    gradients_->rollback();  // so that the state can still be saved
    throw;
  }
}

void SyncState::after_update() {
  ++step_;
  if (!method_ || step_ < plan().warmup) return;
  if (step_ == plan().warmup) {
    try {
      return begin();
    } catch (const Error&) {
      --step_;  // The method has no state yet that could be saved.
      throw;
    }
  }
  method_->after_update(step_);
  count(1);
}

std::uint64_t SyncState::dense_bytes_per_step() const {
  const auto ranks = static_cast<std::uint64_t>(scene_.ranks());
  return 2 * (ranks - 1) * scene_.model.count() * 4 / ranks;
}

void SyncState::count(std::uint64_t steps) {
  const std::uint64_t sent = method_->sent_bytes();
  const std::uint64_t before = std::min(sent, std::exchange(counted_bytes_, sent));
  scene_.communicator.state()->session->engine().counters().count_step(
      step_, sent - before, steps * dense_bytes_per_step());
}

void SyncState::average_parameters() {
  with_all([&](const Elements& data) {
    return scene_.communicator.all_reduce(data.data, data.data, data.count, data.dtype,
                                          ReduceOp::Average);
  });
}

void SyncState::average() {
  const std::uint64_t meetings = scene_.meetings;
  if (method_has_begun()) method_->settle();
  if (mean_) {
    std::vector<Submission> all;
    for (const SyncParameter& parameter : scene_.model.parameters())
      all.push_back({all.size(), parameter.data.data});
    mean_->start(all, 1, scene_.stream);
    mean_->arrive();
  } else {
    is_torn_ = scene_.meetings != meetings;
    average_parameters();
    is_torn_ = false;
  }
  if (!method_has_begun()) return;
  method_->averaged(step_);
  count(0);
}

bool SyncState::needs_parameters() const {
  if (!method_ || step_ + 1 < plan().warmup) return false;
  return step_ + 1 == plan().warmup || method_->needs_parameters(step_ + 1);
}

void SyncState::set_steps(std::uint64_t steps) {
  SyncPlan changed = plan();
  changed.steps = steps;
  sync::check(changed);
  scene_.plan = changed;
}

std::vector<std::byte> SyncState::save() {
  if (is_torn_) throw Error(Code::InvalidState, "save: a rank was lost during average()");
  sync::Writer to;
  const std::string text = sync::describe(plan());
  to.put(std::as_bytes(std::span(text)));
  for (const std::uint64_t number :
       {std::uint64_t(scene_.rank()), std::uint64_t(scene_.ranks()), step_})
    to.put_number(number);
  if (gradients_) to.put_all(gradients_->save());
  if (method_has_begun()) resumable(*method_, "save").save(to);
  return to.take();
}

void SyncState::load(std::span<const std::byte> bytes) {
  sync::Reader from(bytes);
  const auto text = from.get();
  const std::string saved(reinterpret_cast<const char*>(text.data()), text.size());
  // A stored state of compressed local SGD with a delay may have no carry.
  SyncPlan earlier = plan();
  earlier.carry = false;
  if (saved != sync::describe(plan()) && saved != sync::describe(earlier))
    throw Error(Code::InvalidArgument,
                "load: these bytes are of another plan: " + saved.substr(0, 500));
  const std::uint64_t rank = from.get_number(), ranks = from.get_number();
  if (static_cast<int>(rank) != scene_.rank() || static_cast<int>(ranks) != scene_.ranks())
    throw Error(Code::InvalidArgument, "load: these bytes are of rank " + std::to_string(rank) +
                                           " of " + std::to_string(ranks) + ", not of rank " +
                                           std::to_string(scene_.rank()) + " of " +
                                           std::to_string(scene_.ranks()));
  step_ = from.get_number();
  std::uint64_t exchanges = 0;
  if (gradients_) {
    const auto part = from.get();
    gradients_->load(part);
    exchanges = Checkpoint(part).step();
  }
  if (method_has_begun()) {
    method_->begin(step_);
    resumable(*method_, "load").load(from);
  }
  if (scene_.ranks() > 1) agree_on_step(exchanges);
}

void SyncState::agree_on_step(std::uint64_t exchanges) {
  std::vector<std::uint64_t> own = method_ ? method_->schedule() : std::vector<std::uint64_t>();
  if (!method_has_begun()) std::ranges::fill(own, 0);
  own.insert(own.begin(), {step_, exchanges});
  std::vector<std::uint64_t> all(own.size() * static_cast<std::size_t>(scene_.ranks()));
  scene_.communicator.all_gather(own.data(), all.data(), own.size(), DType::Int64).wait();
  std::vector<std::uint64_t> steps, all_exchanges;
  sync::Schedules schedules;
  for (std::size_t first = 0; first < all.size(); first += own.size()) {
    const auto theirs = std::span(all).subspan(first, own.size());
    steps.push_back(theirs[0]);
    all_exchanges.push_back(theirs[1]);
    schedules.emplace_back(theirs.begin() + 2, theirs.end());
  }
  const auto leader = static_cast<int>(std::ranges::max_element(steps) - steps.begin());
  step_ = std::ranges::max(steps);
  if (method_has_begun()) {
    if (method_->resume(schedules, step_)) return;
    average_parameters();
    return method_->begin(step_);
  }
  if (const auto [fewest, most] = std::ranges::minmax(all_exchanges); fewest < most)
    sync::align(scene_.communicator, *gradients_, exchanges == most);
  if (std::ranges::min(steps) == step_) return;
  with_all([&](const Elements& data) {
    return scene_.communicator.broadcast(data.data, data.count, data.dtype, leader);
  });
}

SyncStatistics SyncState::statistics() const {
  SyncStatistics now;
  now.steps = step_;
  now.meetings = scene_.meetings;
  if (gradients_) now.sent_bytes += gradients_->statistics().sent_bytes;
  if (method_) now.sent_bytes += method_->sent_bytes();
  now.dense_bytes = step_ * dense_bytes_per_step();
  return now;
}

}  // namespace tersum
