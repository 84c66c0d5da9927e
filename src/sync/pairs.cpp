// Pairs that meet whenever one of them is ready: Lian et al., ICML 2018 (AD-PSGD, arXiv 1710.06952).
//
// Ranks of even number ask, those of odd number answer at any time, each on a thread of its own. So
// nobody waits for somebody who waits. Who asks sends its model x and gets the other's model y as it
// was. Then the one adds (y - x) / 2 to its model, and the other (x - y) / 2. What optimizers add in
// between stays. So the sum of all models is what it was at first, and all updates.
#include <chrono>
#include <condition_variable>
#include <mutex>
#include <random>
#include <thread>

#include "src/sync/method.hpp"

namespace tersum::sync {
namespace {

class Pairs final : public Method {
 public:
  explicit Pairs(Scene& scene)
      : scene_(scene), communicator_(scene.communicator.split(0)), asks_(scene.rank() % 2 == 0) {}

  ~Pairs() override {
    if (!thread_.joinable()) return;
    try {
      communicator_.abort("a rank has ended its ModelSync; call average() on all ranks first");
    } catch (const Error&) {  // the process ends, or has no such thread: it was forked
      thread_.detach();
      return;
    }
    {
      const std::lock_guard lock(mutex_);
      closed_ = true;
    }
    changed_.notify_all();
    thread_.join();
  }

  void begin(std::uint64_t step) override {
    next_ = step + scene_.plan.steps;
    shown_.resize(scene_.model.count());
    scene_.model.read(shown_);
    {
      const std::lock_guard lock(mutex_);
      model_ = shown_;
    }
    scene_.communicator.barrier().wait();  // before anybody asks
    if (scene_.ranks() > 1 && !thread_.joinable()) thread_ = std::thread([this] { run(); });
  }

  void after_update(std::uint64_t step) override {
    if (step != next_) return;
    next_ = step + scene_.plan.steps;
    take_update();
    if (!asks_ || !thread_.joinable()) return;
    {
      const std::lock_guard lock(mutex_);
      wanted_ = true;
    }
    changed_.notify_all();
  }

  bool needs_parameters(std::uint64_t step) const override { return step == next_; }

  void settle() override {
    {
      std::unique_lock lock(mutex_);
      changed_.wait(lock, [this] { return !wanted_ || !failure_.is_ok(); });
    }
    scene_.communicator.barrier().wait();  // nobody asks any more
    take_update();
  }
  void averaged(std::uint64_t step) override { begin(step); }

  std::uint64_t sent_bytes() const override { return communicator_.sent_bytes(); }

 private:
  /// The optimizer's work goes to the model, and the parameters become the model.
  void take_update() {
    Floats own(shown_.size());
    scene_.model.read(own);
    const std::lock_guard lock(mutex_);
    if (!failure_.is_ok()) throw Error(failure_);
    for (std::size_t i = 0; i < own.size(); ++i) model_[i] += own[i] - shown_[i];
    scene_.model.write(model_);
    shown_ = model_;
    scene_.meetings = meetings_;
  }

  // On the thread:

  void run() noexcept {
    Status end;
    try {
      while (asks_ ? ask() : answer()) {
      }
    } catch (const Error& error) {
      end = error.status();
    } catch (const std::exception& error) {
      end = Status(Code::Internal, error.what());
    }
    const std::lock_guard lock(mutex_);
    failure_ = end;
    changed_.notify_all();
  }

  bool ask() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [this] { return wanted_ || closed_; });
    if (closed_) return false;
    sent_ = model_;
    arrived_.resize(sent_.size());
    lock.unlock();
    const int peer = 2 * std::uniform_int_distribution<>(0, scene_.ranks() / 2 - 1)(random_) + 1;
    const Message both[] = {{sent_.data(), sent_.size(), DType::Float32, peer, true},
                            {arrived_.data(), arrived_.size(), DType::Float32, peer, false}};
    communicator_.send_receive(both).wait();
    lock.lock();
    approach(sent_);
    wanted_ = false;
    changed_.notify_all();
    return true;
  }

  bool answer() {
    CallOptions whenever;
    whenever.timeout = std::chrono::hours(24 * 365);
    arrived_.resize(scene_.model.count());
    const Work asked =
        communicator_.receive(arrived_.data(), arrived_.size(), DType::Float32, kAnyRank, whenever);
    asked.wait();
    {
      const std::lock_guard lock(mutex_);
      sent_ = model_;
      approach(sent_);
    }
    communicator_.send(sent_.data(), sent_.size(), DType::Float32, asked.source()).wait();
    return true;
  }

  /// Half the way from what this rank has `sent` to what has arrived.
  void approach(const Floats& sent) {
    for (std::size_t i = 0; i < model_.size(); ++i) model_[i] += (arrived_[i] - sent[i]) / 2;
    ++meetings_;
  }

  Scene& scene_;
  Communicator communicator_;  // its messages meet no others
  const bool asks_;
  std::uint64_t next_ = 0;
  Floats shown_;  ///< the parameters as this rank has seen them last

  std::mutex mutex_;  // guards what follows
  std::condition_variable changed_;
  Floats model_;
  std::uint64_t meetings_ = 0;
  bool wanted_ = false, closed_ = false;
  Status failure_;

  std::minstd_rand random_{
      static_cast<unsigned>(scene_.rank() + 1)};  // the thread's own, from here on
  Floats sent_, arrived_;
  std::thread thread_;
};

}  // namespace

std::unique_ptr<Method> make_pairs(Scene& scene) {
  return std::make_unique<Pairs>(scene);
}

}  // namespace tersum::sync
