#include "src/device/weights/readiness.hpp"

#include <memory>
#include <mutex>
#include <optional>
#include <utility>

#include "src/device/streams/stream_mark.hpp"
#include "src/engine/external_event.hpp"

namespace tersum::delta {
namespace {

/// Keeps itself alive until the stream has come to its mark, which may be after the engine's end.
class Arrival final : public runtime::StreamListener, public std::enable_shared_from_this<Arrival> {
 public:
  explicit Arrival(std::shared_ptr<void> kept) : kept_(std::move(kept)) {}

  void listen_to(gpu::StreamView stream) {
    self_ = shared_from_this();
    try {
      runtime::notify(stream, *this);
    } catch (...) {
      self_ = nullptr;
      throw;
    }
  }

  runtime::Task<> wait(runtime::Engine& engine, runtime::Operation& op) {
    if (!op.failure().is_ok()) throw Error(op.failure());
    {
      const std::lock_guard lock(mutex_);
      if (outcome_)
        event_.happen(*outcome_);
      else
        waiting_ = &engine;
    }
    op.on_failure = [self = shared_from_this()](const Status& status) { self->end(status); };
    auto happening = event_.in(op);
    co_await happening;
  }

 private:
  void on_reached(const Status& status) noexcept override {
    const auto self = std::move(self_);
    kept_ = nullptr;
    end(status);
  }

  /// The first outcome counts. The engine cannot end while the operation still waits for it.
  void end(const Status& status) noexcept {
    const std::lock_guard lock(mutex_);
    if (outcome_) return;
    outcome_ = status;
    if (waiting_ != nullptr)
      waiting_->submit(runtime::make_command(
          [self = shared_from_this(), status] { self->event_.happen(status); }));
  }

  std::shared_ptr<Arrival> self_;
  std::shared_ptr<void> kept_;
  runtime::ExternalEvent event_;  // for the engine's thread
  std::mutex mutex_;              // of the rest
  std::optional<Status> outcome_;
  runtime::Engine* waiting_ = nullptr;
};

}  // namespace

Site::Readiness readiness_of(runtime::Engine& engine, gpu::StreamView stream,
                             std::shared_ptr<void> kept) {
  const auto arrival = std::make_shared<Arrival>(std::move(kept));
  arrival->listen_to(stream);
  return [&engine, arrival](runtime::Operation& op) { return arrival->wait(engine, op); };
}

}  // namespace tersum::delta
