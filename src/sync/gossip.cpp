// Averages among neighbours. With x a rank's parameters, u what its update adds, W the shares:
//
//   average     x' = W x + u  if the exchange runs beside the update (delay=1), W (x + u) if not
//   push-sum    A rank holds numbers s and a weight w, at first x and 1. It adds u to s, sends shares of
//               both, adds what arrives, and has x = s / w. The weights of all ranks and of what is
//               under way are the number of ranks.
//
// Sources: Lian et al., NeurIPS 2017 (D-PSGD, arXiv 1705.09056); Assran et al., ICML 2019 (SGP,
// 1811.10792).
#include "src/sync/method.hpp"
#include "src/sync/neighbour_mail.hpp"

namespace tersum::sync {
namespace {

class Gossip : public ResumableMethod {
 public:
  explicit Gossip(Scene& scene) : scene_(scene), communicator_(scene.communicator.split(0)) {}
  ~Gossip() override { mail_.end(communicator_); }

  void begin(std::uint64_t step) override {
    next_ = step + scene_.plan.steps;
    meeting_ = 0;
  }

  void after_update(std::uint64_t step) override {
    if (!needs_parameters(step)) return;
    Floats own(scene_.model.count());
    scene_.model.read(own);
    if (due_ == step) finish(own);
    if (next_ == step) {
      start(own);
      next_ = step + scene_.plan.steps;
      due_ = step + scene_.plan.delay;
      if (scene_.plan.delay == 0) finish(own);
    }
    scene_.model.write(own);
  }

  bool needs_parameters(std::uint64_t step) const override { return step == next_ || step == due_; }

  void settle() override {
    if (due_ == kNone) return;
    Floats own(scene_.model.count());
    scene_.model.read(own);
    finish(own);
    scene_.model.write(own);
  }
  void averaged(std::uint64_t step) override { begin(step); }

  void save(Writer& to) override {
    try {
      mail_.arrive();
    } catch (const Error&) {  // an overdue round, and nothing in flight
      for (const std::uint64_t number : {std::uint64_t{0}, kNone, meeting_}) to.put_number(number);
      return to.put_number(0);
    }
    for (const std::uint64_t number : {next_, due_, meeting_}) to.put_number(number);
    const auto& arrived = mail_.arrived();
    to.put_number(due_ == kNone ? 0 : arrived.size());
    if (due_ == kNone) return;
    to.put_all(sent_);
    for (const Floats& one : arrived) to.put_all(one);
  }
  void load(Reader& from) override {
    mail_.arrive();
    for (std::uint64_t* number : {&next_, &due_, &meeting_}) *number = from.get_number();
    mail_.arrived().resize(from.get_number() % static_cast<std::uint64_t>(scene_.ranks()));
    if (due_ == kNone) return;
    sent_.resize(message_size());
    from.get_all(sent_);
    for (Floats& one : mail_.arrived()) {
      one.resize(message_size());
      from.get_all(one);
    }
  }
  std::vector<std::uint64_t> schedule() const override { return {next_, due_, meeting_}; }
  bool resume(const Schedules& all, std::uint64_t step) override {
    if (await_same_round(all, step) && due_ > step) return true;
    mail_.arrive();
    due_ = kNone;
    return false;
  }
  std::uint64_t sent_bytes() const override { return communicator_.sent_bytes(); }

 protected:
  /// What neighbours get of this rank's parameters, each of them `share`, goes to `sent`.
  virtual void give(Floats& own, float /*share*/, Floats& sent) { sent = own; }
  /// What they have given changes its parameters.
  virtual void take(Floats& own, const Floats& sent, const std::vector<Floats>& arrived) {
    const float share = 1 / static_cast<float>(arrived.size() + 1);
    const bool beside = scene_.plan.delay > 0;
    for (std::size_t i = 0; i < own.size(); ++i) {
      float sum = sent[i];
      for (const Floats& other : arrived) sum += other[i];
      own[i] = beside ? own[i] + (share * sum - sent[i]) : share * sum;
    }
  }
  virtual std::size_t message_size() const { return scene_.model.count(); }

  Scene& scene_;

 private:
  static constexpr std::uint64_t kNone = ~std::uint64_t{0};

  void start(Floats& own) {
    const Neighbours now = neighbours(scene_.plan.graph, scene_.rank(), scene_.ranks(), meeting_++);
    give(own, 1 / static_cast<float>(now.to.size() + 1), sent_);
    mail_.start(communicator_, now, sent_, std::vector(now.from.size(), sent_.size()));
  }
  void finish(Floats& own) {
    take(own, sent_, mail_.arrive());
    due_ = kNone;
    ++scene_.meetings;
  }

  Communicator communicator_;  // its messages meet no others
  std::uint64_t next_ = 0, due_ = kNone, meeting_ = 0;
  Floats sent_;
  NeighbourMail<float> mail_;
};

class PushSum final : public Gossip {
 public:
  using Gossip::Gossip;

  void begin(std::uint64_t step) override {
    Gossip::begin(step);
    shown_.resize(scene_.model.count());
    scene_.model.read(shown_);
    held_ = shown_;
    held_.push_back(1);
  }
  void settle() override {
    Gossip::settle();
    Floats own(shown_.size());
    scene_.model.read(own);
    take_update(own);
    own.assign(held_.begin(), held_.end() - 1);  // their sum is that of the models
    scene_.model.write(own);
  }
  void save(Writer& to) override {
    Gossip::save(to);
    to.put_all(shown_);
    to.put_all(held_);
  }
  void load(Reader& from) override {
    Gossip::load(from);
    from.get_all(shown_);
    from.get_all(held_);
  }

 private:
  void give(Floats& own, float share, Floats& sent) override {
    take_update(own);
    for (float& number : held_) number *= share;
    sent = held_;
    show(own);
  }
  void take(Floats& own, const Floats&, const std::vector<Floats>& arrived) override {
    take_update(own);
    for (const Floats& other : arrived)
      for (std::size_t i = 0; i < held_.size(); ++i) held_[i] += other[i];
    show(own);
  }
  std::size_t message_size() const override { return held_.size(); }

  void take_update(const Floats& own) {
    for (std::size_t i = 0; i < own.size(); ++i) held_[i] += own[i] - shown_[i];
    shown_ = own;
  }
  void show(Floats& own) {
    for (std::size_t i = 0; i < own.size(); ++i) own[i] = held_[i] / held_.back();
    shown_ = own;
  }

  Floats held_;   ///< the numbers, and last the weight
  Floats shown_;  ///< the parameters as this rank has seen them last
};

}  // namespace

std::unique_ptr<Method> make_gossip(Scene& scene) {
  if (scene.plan.mixing == SyncMixing::PushSum) return std::make_unique<PushSum>(scene);
  return std::make_unique<Gossip>(scene);
}

}  // namespace tersum::sync
