// Meetings of all ranks. With x a rank's parameters, c the common model, D the average of c - x:
//
//   parameters          x = average of x; what the ranks did meanwhile comes on top
//   deltas, average     v = momentum v + D;  c -= rate v  (nesterov: rate (D + momentum v))
//                       x = keep x + (1 - keep) c
//   deltas, elastic     x -= rate / ranks (x - c);  c -= rate D
//
// Sources: Stich, ICLR 2019 (arXiv 1805.09767); Zhou et al. 2020 (DaSGD, 2006.00441); Douillard et al.
// 2023 (DiLoCo, 2311.08105) and 2025 (Streaming DiLoCo, 2501.18512); Zhang et al., NeurIPS 2015
// (EASGD, 1412.6651).
#include <algorithm>

#include "src/sync/method.hpp"

namespace tersum::sync {
namespace {

/// A part of the model that meets at a time.
struct Fragment {
  std::size_t first, parameters;  ///< from this one on so many
  std::size_t offset;             ///< of its first element in the model
  Floats values;                  ///< what travels, and what has come
  Floats before;                  ///< with a delay: the parameters that were sent
  GradientExchange exchange;      // goes before the memory that it uses
  std::uint64_t next = 0;         ///< step of the next meeting
  std::uint64_t due = kNone;      ///< step in which the result counts

  static constexpr std::uint64_t kNone = ~std::uint64_t{0};

  void arrive() {
    if (due == kNone) return;
    exchange.wait_all();
    exchange.commit();
  }
};

class Together final : public Method {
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
  }

  void begin(std::uint64_t step) override {
    if (deltas()) {
      common_.resize(scene_.model.count());
      scene_.model.read(common_);
      velocity_.assign(plan().momentum > 0 ? common_.size() : 0, 0.0f);
    }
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
    to.put_all(common_);
    to.put_all(velocity_);
    for (Fragment& fragment : fragments_) {
      fragment.arrive();
      to.put_number(fragment.next);
      to.put_number(fragment.due);
      if (fragment.due != Fragment::kNone) {
        to.put_all(fragment.values);
        to.put_all(fragment.before);
      }
      to.put_all(fragment.exchange.save());
    }
  }

  void load(Reader& from) override {
    from.get_all(common_);
    from.get_all(velocity_);
    for (Fragment& fragment : fragments_) {
      fragment.arrive();
      fragment.next = from.get_number();
      fragment.due = from.get_number();
      if (fragment.due != Fragment::kNone) {
        from.get_all(fragment.values);
        from.get_all(fragment.before);
      }
      fragment.exchange.load(from.get());
    }
  }

  std::uint64_t sent_bytes() const override {
    std::uint64_t bytes = 0;
    for (const Fragment& fragment : fragments_) bytes += fragment.exchange.statistics().sent_bytes;
    return bytes;
  }

 private:
  const SyncPlan& plan() const noexcept { return scene_.plan; }
  bool deltas() const noexcept { return plan().content == SyncContent::Deltas; }

  void add(std::uint64_t part, std::size_t first, std::size_t last) {
    std::vector<Gradient> gradients;
    for (std::size_t p = first; p < last; ++p) {
      const SyncParameter& parameter = scene_.model.parameters()[p];
      Gradient& gradient = gradients.emplace_back();
      gradient.key = parameter.key;
      gradient.count = parameter.data.count;
      gradient.shape = parameter.shape;
      gradient.position = static_cast<int>(p - first);
    }
    ExchangeOptions options;
    options.compressor = plan().compressor.empty() ? "none" : plan().compressor;
    options.compressor_rules = "";
    options.plan = "off";
    options.in_place = true;
    options.counts_steps = false;  // SyncState counts them
    const std::size_t offset = scene_.model.offset(first);
    const std::size_t count = scene_.model.offset(last) - offset;
    parts_.push_back(part);
    fragments_.push_back({first, last - first, offset, Floats(count),
                          Floats(!deltas() && plan().delay > 0 ? count : 0),
                          GradientExchange(scene_.communicator, std::move(gradients), options)});
  }

  void start(Fragment& fragment, std::uint64_t step) {
    Floats& values = fragment.values;
    scene_.model.read(values, fragment.first);
    if (deltas()) {
      const float* const common = common_.data() + fragment.offset;
      for (std::size_t i = 0; i < values.size(); ++i) values[i] = common[i] - values[i];
    } else if (plan().delay > 0) {
      fragment.before = values;
    }
    if (plan().memory < 1) fragment.exchange.scale_residuals(plan().memory);
    std::vector<Submission> all;
    for (std::size_t p = 0; p < fragment.parameters; ++p)
      all.push_back({p, values.data() + scene_.model.offset(fragment.first + p) - fragment.offset});
    fragment.exchange.submit(all);
    fragment.next = step + plan().steps;
    fragment.due = step + plan().delay;
  }

  void finish(Fragment& fragment) {
    fragment.arrive();
    fragment.due = Fragment::kNone;
    ++scene_.meetings;
    Floats& came = fragment.values;
    if (deltas() || plan().delay > 0) {
      Floats own(came.size());
      scene_.model.read(own, fragment.first);
      if (deltas())
        move_common(fragment, own);
      else
        for (std::size_t i = 0; i < own.size(); ++i) own[i] += came[i] - fragment.before[i];
      came.swap(own);
    }
    scene_.model.write(came, fragment.first);
  }

  /// By the average delta in `fragment`; `own` parameters follow.
  void move_common(const Fragment& fragment, Floats& own) {
    const auto rate = static_cast<float>(plan().rate),
               momentum = static_cast<float>(plan().momentum);
    const bool elastic = plan().mixing == SyncMixing::Elastic;
    const auto pull = static_cast<float>(elastic ? plan().rate / scene_.ranks() : 1 - plan().keep);
    float* const common = common_.data() + fragment.offset;
    float* const velocity = velocity_.empty() ? nullptr : velocity_.data() + fragment.offset;
    for (std::size_t i = 0; i < own.size(); ++i) {
      float way = fragment.values[i];
      if (velocity != nullptr) {
        velocity[i] = momentum * velocity[i] + way;
        way = plan().nesterov ? way + momentum * velocity[i] : velocity[i];
      }
      const float moved = common[i] - rate * way;
      own[i] = pull == 1 ? moved : own[i] + pull * ((elastic ? common[i] : moved) - own[i]);
      common[i] = moved;
    }
  }

  Scene& scene_;
  std::vector<Fragment> fragments_;
  std::vector<std::uint64_t> parts_;  ///< which one each fragment is: 1, 2, ...
  Floats common_, velocity_;
};

}  // namespace

std::unique_ptr<Method> make_together(Scene& scene) {
  return std::make_unique<Together>(scene);
}

}  // namespace tersum::sync
