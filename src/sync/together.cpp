// Meetings of all ranks. With x a rank's parameters, c the common model, D the average of c - x:
//
//   parameters          x = average of x; what the ranks did meanwhile comes on top
//   deltas, average     v = momentum v + D;  c -= rate v  (nesterov: rate (D + momentum v))
//                       x = keep x + (1 - keep) c;  with carry: c + what x did meanwhile
//   deltas, elastic     x -= rate / ranks (x - c);  c -= rate D
//
// Sources: Stich, ICLR 2019 (arXiv 1805.09767); Zhou et al. 2020 (DaSGD, 2006.00441); Douillard et al.
// 2023 (DiLoCo, 2311.08105) and 2025 (Streaming DiLoCo, 2501.18512); Zhang et al., NeurIPS 2015
// (EASGD, 1412.6651); Therien et al. 2025 (MuLoCo, 2505.23725); Sarfi et al. 2025 (SparseLoCo,
// 2508.15706).
#include <algorithm>

#include "compressors/rules.hpp"
#include "src/sync/method.hpp"

namespace tersum::sync {
namespace {

using compressors::OuterStep;

class GroupAveraging final : public Averaging {
 public:
  GroupAveraging(GradientExchange exchange, int ranks)
      : exchange_(std::move(exchange)), ranks_(ranks) {}

  void start(std::span<const Submission> all, double memory, Stream stream) override {
    if (memory < 1) exchange_.scale_residuals(memory);
    exchange_.submit(all, stream);
  }
  void arrive() override {
    exchange_.wait_all();
    exchange_.commit();
  }
  int ranks() const override { return ranks_; }
  std::vector<std::byte> save() override { return exchange_.save(); }
  void load(std::span<const std::byte> bytes) override { exchange_.load(bytes); }
  void reset() override { exchange_.reset(); }
  std::uint64_t sent_bytes() const override { return exchange_.statistics().sent_bytes; }

 private:
  GradientExchange exchange_;
  int ranks_;
};

/// A part of the model that meets at a time.
struct Fragment {
  std::size_t first, parameters;  ///< from this one on so many
  std::size_t offset;             ///< of its first element in the model
  FloatArray values;              ///< what travels, and what has come
  FloatArray before;              ///< with a delay: the parameters that were sent
  std::unique_ptr<Averaging> exchange;  // goes before the memory that it uses
  std::uint64_t next = 0;         ///< step of the next meeting
  std::uint64_t due = kNone;      ///< step in which the result counts
  bool lacks_before = false;      ///< the round in flight was loaded from a plan without carry

  static constexpr std::uint64_t kNone = ~std::uint64_t{0};

  void arrive() {
    if (due != kNone) exchange->arrive();
  }
};

class Together final : public ResumableMethod {
 public:
  explicit Together(Scene& scene) : scene_(scene) {
    const FlatModel& model = scene.model;
    const std::size_t parameters = model.parameters().size();
    std::size_t first = 0;
    for (std::uint64_t part = 1; part <= plan().fragments; ++part) {
      std::size_t last = first;  // up to this share of all elements, by their middles
      while (last < parameters &&
             (part == plan().fragments ||
              (model.offset(last) + model.offset(last + 1)) * plan().fragments <
                  2 * part * model.count()))
        ++last;
      if (last > first) add(part, first, last);
      first = last;
    }
    if (!deltas()) return;
    common_ = allocate_outer(model.count());
    velocity_ = allocate_outer(plan().momentum > 0 ? model.count() : 0);
  }

  void begin(std::uint64_t step) override {
    if (deltas())
      for (const Fragment& fragment : fragments_) run(OuterStep::Pass::Keep, fragment);
    for (std::size_t f = 0; f < fragments_.size(); ++f)
      fragments_[f].next = step + parts_[f] * plan().steps / plan().fragments;
  }

  void after_update(std::uint64_t step) override {
    for (Fragment& fragment : fragments_)
      if (fragment.due == step) finish(fragment);
    for (Fragment& fragment : fragments_) {
      if (fragment.next != step) continue;
      start(fragment, step);
      if (plan().delay == 0) finish(fragment);
    }
  }

  bool needs_parameters(std::uint64_t step) const override {
    return std::ranges::any_of(fragments_, [&](const Fragment& fragment) {
      return fragment.due == step || fragment.next == step;
    });
  }

  void settle() override {
    for (Fragment& fragment : fragments_)
      if (fragment.due != Fragment::kNone) finish(fragment);
  }
  void averaged(std::uint64_t) override {}  // the common model stays where it is

  void save(Writer& to) override {
    put(to, common_);
    put(to, velocity_);
    for (Fragment& fragment : fragments_) {
      fragment.arrive();
      to.put_number(fragment.next);
      to.put_number(fragment.due);
      if (fragment.due != Fragment::kNone) {
        put(to, fragment.values);
        put(to, fragment.lacks_before ? FloatArray() : fragment.before);
      }
      to.put_all(fragment.exchange->save());
    }
  }

  void load(Reader& from) override {
    get(from, common_);
    get(from, velocity_);
    for (Fragment& fragment : fragments_) {
      fragment.arrive();
      fragment.next = from.get_number();
      fragment.due = from.get_number();
      if (fragment.due != Fragment::kNone) {
        get(from, fragment.values);
        fragment.lacks_before = plan().carry && Reader(from).get().empty();
        get(from, fragment.lacks_before ? FloatArray() : fragment.before);
      }
      fragment.exchange->load(from.get());
    }
  }

  std::vector<std::uint64_t> schedule() const override {
    std::vector<std::uint64_t> steps;
    for (const Fragment& fragment : fragments_)
      steps.insert(steps.end(), {fragment.next, fragment.due});
    return steps;
  }

  void start_over(int leader) override {
    for (Fragment& fragment : fragments_) {
      fragment.arrive();
      fragment.due = Fragment::kNone;  // the parameters still have the changes that it sent
      fragment.exchange->reset();
    }
    if (velocity_.values.empty()) return;
    scene_.communicator.broadcast(velocity_.at(0), velocity_.values.size(), DType::Float32, leader)
        .wait();
  }

  std::uint64_t sent_bytes() const override {
    std::uint64_t bytes = 0;
    for (const Fragment& fragment : fragments_) bytes += fragment.exchange->sent_bytes();
    return bytes;
  }

 private:
  const SyncPlan& plan() const noexcept { return scene_.plan; }
  bool deltas() const noexcept { return plan().content == SyncContent::Deltas; }
  ModelMemory& memory() const noexcept { return scene_.model.memory(); }
  FloatArray allocate_outer(std::size_t count) const {
    return memory().allocate(count, plan().offload != SyncOffload::None);
  }

  void add(std::uint64_t part, std::size_t first, std::size_t last) {
    // The rules are applied here: an exchange would warn of those that are for other fragments.
    const compressors::CompressorRules rules("none", plan().rules, 0);
    std::vector<Gradient> gradients;
    for (std::size_t p = first; p < last; ++p) {
      const SyncParameter& parameter = scene_.model.parameters()[p];
      Gradient& gradient = gradients.emplace_back();
      gradient.key = parameter.key;
      gradient.count = parameter.data.count;
      gradient.memory = memory().type();
      gradient.shape = parameter.shape;
      if (const auto ruled = rules.matching(parameter.key)) gradient.compressor = ruled->spec();
      gradient.position = static_cast<int>(p - first);
    }
    ExchangeOptions options;
    options.compressor = plan().compressor.empty() ? "none" : plan().compressor;
    options.compressor_rules = "";
    options.compress_min_bytes = plan().min_bytes;
    options.over_senders = plan().over_senders;
    options.plan = "off";
    options.in_place = true;
    options.counts_steps = false;  // SyncState counts them
    const std::size_t offset = scene_.model.offset(first);
    const std::size_t count = scene_.model.offset(last) - offset;
    parts_.push_back(part);
    fragments_.push_back({first, last - first, offset, memory().allocate(count, false),
                          allocate_outer((!deltas() || plan().carry) && plan().delay > 0 ? count : 0),
                          make_averaging(std::move(gradients), options)});
  }

  std::unique_ptr<Averaging> make_averaging(std::vector<Gradient> gradients,
                                            const ExchangeOptions& options) const {
    if (scene_.elsewhere) return scene_.elsewhere(std::move(gradients), options);
    const std::size_t count = gradients.size();
    GradientExchange exchange(scene_.communicator, std::move(gradients), options);
    if (plan().momentum > 0) scene_.warn_of_momentum(exchange, count, kTwoOuterMomenta);
    return std::make_unique<GroupAveraging>(std::move(exchange), scene_.ranks());
  }

  void start(Fragment& fragment, std::uint64_t step) {
    const std::span<float> values = fragment.values.values;
    fragment.lacks_before = false;
    if (deltas()) {
      run(OuterStep::Pass::Measure, fragment);
    } else {
      scene_.model.read(values, fragment.first);
      if (plan().delay > 0) std::ranges::copy(values, fragment.before.values.begin());
    }
    std::vector<Submission> all;
    for (std::size_t p = 0; p < fragment.parameters; ++p)
      all.push_back({p, values.data() + scene_.model.offset(fragment.first + p) - fragment.offset});
    fragment.exchange->start(all, plan().memory, scene_.stream);
    fragment.next = step + plan().steps;
    fragment.due = step + plan().delay;
  }

  void finish(Fragment& fragment) {
    fragment.arrive();
    fragment.due = Fragment::kNone;
    ++scene_.meetings;
    if (deltas()) return run(OuterStep::Pass::Follow, fragment);
    const std::span<float> came = fragment.values.values, before = fragment.before.values;
    if (!before.empty()) {
      Floats own(came.size());
      scene_.model.read(own, fragment.first);
      for (std::size_t i = 0; i < own.size(); ++i) came[i] = own[i] + (came[i] - before[i]);
    }
    scene_.model.write(came, fragment.first);
  }

  /// Over the fragment's parameters.
  void run(OuterStep::Pass pass, const Fragment& fragment) {
    const bool elastic = plan().mixing == SyncMixing::Elastic;
    const double pull = elastic ? plan().rate / fragment.exchange->ranks() : 1 - plan().keep;
    for (std::size_t p = fragment.first; p < fragment.first + fragment.parameters; ++p) {
      const SyncParameter& parameter = scene_.model.parameters()[p];
      const std::size_t count = parameter.data.count, offset = scene_.model.offset(p);
      if (count == 0) continue;
      const std::size_t rows = parameter.shape.size() > 1 ? parameter.shape[0] : 1;
      memory().run({.pass = pass,
                    .tiles = {rows, count / rows, plan().tile},
                    .common = common_.at(offset),
                    .velocity = velocity_.at(offset),
                    .before = fragment.lacks_before ? nullptr
                                                    : fragment.before.at(offset - fragment.offset),
                    .change = fragment.values.at(offset - fragment.offset),
                    .rate = static_cast<float>(plan().rate),
                    .momentum = static_cast<float>(plan().momentum),
                    .pull = static_cast<float>(pull),
                    .nesterov = plan().nesterov,
                    .elastic = elastic},
                   parameter.data, scene_.stream);
    }
    memory().wait(scene_.stream);
  }

  void put(Writer& to, const FloatArray& array) {
    const std::size_t bytes = array.values.size_bytes();
    memory().copy(to.make_room(bytes), array.at(0), bytes, scene_.stream);
  }
  void get(Reader& from, const FloatArray& array) {
    const std::size_t bytes = array.values.size_bytes();
    memory().copy(array.at(0), from.get(bytes).data(), bytes, scene_.stream);
  }

  Scene& scene_;
  std::vector<Fragment> fragments_;
  std::vector<std::uint64_t> parts_;  ///< which one each fragment is: 1, 2, ...
  FloatArray common_, velocity_;
};

}  // namespace

std::unique_ptr<Method> make_together(Scene& scene) {
  return std::make_unique<Together>(scene);
}

}  // namespace tersum::sync
