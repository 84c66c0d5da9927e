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
#include <compare>
#include <functional>

#include "compressors/rules.hpp"
#include "src/sync/method.hpp"

namespace tersum::sync {
namespace {

using compressors::OuterStep;

/// Fragment::next and Fragment::due of a saved state. A later state compares greater.
struct Place {
  std::uint64_t next, due;
  auto operator<=>(const Place&) const = default;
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
  /// The same, but returns whether that has failed.
  bool fails() try {
    arrive();
    return false;
  } catch (const Error&) {
    return true;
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
      const bool is_undone = fragment.fails();
      to.put_number(is_undone ? fragment.due - plan().delay : fragment.next);
      to.put_number(is_undone ? Fragment::kNone : fragment.due);
      if (!is_undone && fragment.due != Fragment::kNone) {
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

  bool resume(const Schedules& all, std::uint64_t step) override {
    for (std::size_t f = 0; f < fragments_.size(); ++f) {
      Fragment& fragment = fragments_[f];
      std::vector<Place> places;
      for (const auto& one : all) places.push_back({one[2 * f], one[2 * f + 1]});
      if (std::ranges::count(places, places[0]) < std::ssize(places)) catch_up(fragment, places);
      if (fragment.due <= step) finish(fragment);
      while (fragment.next <= step) {  // It has failed, or was due after one that has.
        start(fragment, fragment.next);
        if (fragment.due <= step) finish(fragment);
      }
    }
    return true;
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
    return make_group_averaging(scene_.communicator, std::move(exchange));
  }

  /// Fills `values` and `before` for a round that starts now.
  void measure(Fragment& fragment) {
    fragment.lacks_before = false;
    if (deltas()) return run(OuterStep::Pass::Measure, fragment);
    scene_.model.read(fragment.values.values, fragment.first);
    if (plan().delay > 0) std::ranges::copy(fragment.values.values, fragment.before.values.begin());
  }

  void start(Fragment& fragment, std::uint64_t step) {
    const std::span<float> values = fragment.values.values;
    measure(fragment);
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

  /// Gives all ranks the newest of their `places`, and what belongs to it. Collective.
  ///
  /// A rank has taken part in the rounds after its state. So these have its changes and what it owed,
  /// and it only follows their result.
  void catch_up(Fragment& fragment, const std::vector<Place>& places) {
    const auto newest = std::ranges::max_element(places);
    const auto leader = static_cast<int>(newest - places.begin());
    const Place own = places[static_cast<std::size_t>(scene_.rank())];
    const bool is_warming_up = own.next == 0, is_in_flight = newest->due != Fragment::kNone;
    if (is_warming_up) {
      fragment.arrive();
    } else if (own != *newest && own.due != Fragment::kNone) {
      finish(fragment);
    }
    const bool has_sent_all = own.next == newest->next;
    const bool lacks_result = own.next < (is_in_flight ? newest->due - plan().delay : newest->next);
    const std::size_t count = fragment.values.values.size();
    const auto share = [&](float* values) {
      if (values) scene_.communicator.broadcast(values, count, DType::Float32, leader).wait();
    };
    if (deltas()) {
      share(common_.at(fragment.offset));
      share(velocity_.at(fragment.offset));
      if (lacks_result) approach(fragment, is_warming_up || plan().carry ? 1 : pull(fragment));
    } else {
      Floats parameters(count);
      scene_.model.read(parameters, fragment.first);
      share(parameters.data());
      if (lacks_result) scene_.model.write(parameters, fragment.first);
    }
    if (is_in_flight && !has_sent_all) measure(fragment);
    if (is_in_flight) share(fragment.values.at(0));
    fragment.next = newest->next;
    fragment.due = newest->due;
    if (std::ranges::count(places, newest->next, &Place::next) < std::ssize(places))
      fragment.exchange->align(has_sent_all);
  }

  /// How far a round takes the parameters towards the common model.
  float pull(const Fragment& fragment) const {
    const bool elastic = plan().mixing == SyncMixing::Elastic;
    return static_cast<float>(elastic ? plan().rate / fragment.exchange->ranks() : 1 - plan().keep);
  }

  void run(OuterStep::Pass pass, const Fragment& fragment) {
    run(fragment, [&](OuterStep& step, std::size_t offset) {
      step.pass = pass;
      step.velocity = velocity_.at(offset);
      step.before = fragment.lacks_before ? nullptr : fragment.before.at(offset - fragment.offset);
      step.rate = static_cast<float>(plan().rate);
      step.momentum = static_cast<float>(plan().momentum);
      step.pull = pull(fragment);
      step.nesterov = plan().nesterov;
      step.elastic = plan().mixing == SyncMixing::Elastic;
    });
  }

  /// The parameters go `share` of the way to the common model, which stays.
  void approach(const Fragment& fragment, float share) {
    run(fragment, [&](OuterStep& step, std::size_t) {
      step.pass = OuterStep::Pass::Follow;
      step.rate = 0;
      step.pull = share;
    });
  }

  /// Runs a pass over each of the fragment's parameters. complete(step, offset) says what it does.
  void run(const Fragment& fragment, const std::function<void(OuterStep&, std::size_t)>& complete) {
    for (std::size_t p = fragment.first; p < fragment.first + fragment.parameters; ++p) {
      const SyncParameter& parameter = scene_.model.parameters()[p];
      const std::size_t count = parameter.data.count, offset = scene_.model.offset(p);
      if (count == 0) continue;
      const std::size_t rows = parameter.shape.size() > 1 ? parameter.shape[0] : 1;
      OuterStep step{.tiles = {rows, count / rows, plan().tile},
                     .common = common_.at(offset),
                     .change = fragment.values.at(offset - fragment.offset)};
      complete(step, offset);
      memory().run(step, parameter.data, scene_.stream);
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
