// A common model on parameter servers, of which each rank is one: Ho et al., NeurIPS 2013 (SSP); Dean et
// al., NeurIPS 2012 (asynchronous).
//
// A rank pushes how far its parameters have gone since it last met the servers, and goes on with the
// common model as it is then. With N ranks the common model goes an N-th of each such way. Who is
// `staleness` meetings ahead of the slowest rank waits in the next one.
//
// With a `delay` it first goes on with its own parameters, for up to so many steps. So fast ranks put
// more steps into a meeting than slow ones, and the bound on meetings holds all the same.
#include <algorithm>
#include <optional>

#include "compressors/text.hpp"
#include "src/sync/method.hpp"
#include "tersum/compressor.hpp"
#include "tersum/parameter_server.hpp"

namespace tersum::sync {
namespace {

class Served final : public Method {
 public:
  explicit Served(Scene& scene) : scene_(scene) {}

  void begin(std::uint64_t step) override {
    next_ = step + scene_.plan.steps;
    common_.resize(scene_.model.count());
    scene_.model.read(common_);
    if (!client_) client_.emplace(scene_.communicator, served(), options());
  }

  void after_update(std::uint64_t step) override {
    if (!pulls_.empty()) {
      if (step < due_ && !std::ranges::all_of(pulls_, &Work::done)) return;
      end_pull();
    }
    if (step < next_) return;
    next_ = step + scene_.plan.steps;
    due_ = step + scene_.plan.delay;
    const bool goes_on = scene_.plan.delay > 0 && may_have_to_wait();
    push();
    begin_pull();
    if (!goes_on) end_pull();
  }
  bool needs_parameters(std::uint64_t step) const override {
    return step >= next_ || !pulls_.empty();
  }

  void settle() override {
    if (scene_.plan.delay > 0) draw_level();
    push();  // all do, so nobody gets further ahead
    client_->flush();
    scene_.communicator.barrier().wait();
    begin_pull();
    end_pull();
  }
  void averaged(std::uint64_t step) override { begin(step); }

  /// A rank's server has an equal part of the model. So it sends to others as much as the rank gets from
  /// theirs, and what a rank and its own server tell each other goes nowhere.
  std::uint64_t sent_bytes() const override {
    if (!client_) return 0;
    const ParameterStatistics now = client_->statistics();
    const auto ranks = static_cast<std::uint64_t>(scene_.ranks());
    return (now.sent_bytes + now.received_bytes) / ranks * (ranks - 1);
  }

 private:
  std::vector<Parameter> served() const {
    const std::string& spec = scene_.plan.compressor;
    std::vector<Parameter> all;
    for (const SyncParameter& parameter : scene_.model.parameters()) {
      const std::size_t count = parameter.data.count;
      const bool is_small = count * sizeof(float) < scene_.communicator.config().compress_min_bytes;
      all.push_back({parameter.key, count, common_.data() + scene_.model.offset(all.size()),
                     spec.empty() || is_small ? "none" : spec});
    }
    return all;
  }

  /// A method that is too coarse for error feedback may have a wider one for its sums.
  static std::string for_pulls(const std::string& spec) {
    const auto method = make_compressor(spec);
    return !method->traits().feeds_back && method->reducer() ? method->reducer()->spec() : spec;
  }

  ParameterOptions options() const {
    ParameterOptions options;
    options.optimizer = "sgd:lr=" + compressors::number_text(scene_.plan.rate);
    options.staleness = scene_.plan.staleness;
    // Pulls feed back what they leave out anyway.
    if (const std::string& spec = scene_.plan.compressor; !spec.empty())
      options.pull_compressor = for_pulls(spec.substr(0, spec.find('+')));
    return options;
  }

  std::span<float> of_parameter(Floats& values, std::size_t parameter) const {
    return std::span(values).subspan(scene_.model.offset(parameter),
                                     scene_.model.parameters()[parameter].data.count);
  }

  /// The way back from the parameters to the common model is what the servers take as a gradient.
  void push() {
    Floats way(common_.size());
    scene_.model.read(way);
    for (std::size_t i = 0; i < way.size(); ++i) {
      const float now = way[i];
      way[i] = common_[i] - now;
      common_[i] = now;
    }
    for (std::size_t i = 0; i < scene_.model.parameters().size(); ++i)
      client_->push(i, of_parameter(way, i));
    ++scene_.meetings;
  }

  /// Whether one more push could take this rank beyond the bound.
  bool may_have_to_wait() const {
    for (std::size_t i = 0; i < scene_.model.parameters().size(); ++i)
      if (client_->lead(i) >= scene_.plan.staleness) return true;
    return false;
  }

  void begin_pull() {
    pulled_.resize(common_.size());
    for (std::size_t i = 0; i < scene_.model.parameters().size(); ++i)
      pulls_.push_back(client_->pull(i, of_parameter(pulled_, i)));
  }

  /// The parameters become the common model, and what this rank has added since its push.
  void end_pull() {
    for (const Work& work : pulls_) work.wait();
    pulls_.clear();
    Floats added(common_.size());
    scene_.model.read(added);
    for (std::size_t i = 0; i < added.size(); ++i) {
      added[i] -= common_[i];
      pulled_[i] += added[i];
    }
    scene_.model.write(pulled_);
    scene_.model.read(common_);  // parameters of 16 bits are rounded
    for (std::size_t i = 0; i < added.size(); ++i) common_[i] -= added[i];
  }

  /// Ranks have had different numbers of meetings. Who is done must not hold the others up: it goes
  /// on meeting, with nothing to add, until all are done and have met equally often.
  void draw_level() {
    const Work all_done = scene_.communicator.barrier();
    while (!all_done.wait(std::chrono::milliseconds(1)))
      if (std::ranges::all_of(pulls_, &Work::done)) meet_again();
    std::uint64_t most = scene_.meetings;
    scene_.communicator.all_reduce(&most, &most, 1, DType::UInt64, ReduceOp::Max).wait();
    while (scene_.meetings < most) meet_again();
    if (!pulls_.empty()) end_pull();
  }
  void meet_again() {
    if (!pulls_.empty()) end_pull();
    push();
    begin_pull();
  }

  Scene& scene_;
  std::uint64_t next_ = 0, due_ = 0;  ///< steps: of the next meeting; when pulls_ must have come
  Floats common_;                     ///< the parameters without what has not been pushed
  Floats pulled_;
  std::vector<Work> pulls_;
  std::optional<ParameterClient> client_;
};

}  // namespace

std::unique_ptr<Method> make_served(Scene& scene) {
  return std::make_unique<Served>(scene);
}

}  // namespace tersum::sync
