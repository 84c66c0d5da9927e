#include "src/monitor/step_reports.hpp"

#include <cmath>
#include <memory>
#include <numeric>

#include "src/base/letter.hpp"
#include "src/base/step_log.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum::monitor {
namespace {

constexpr std::uint32_t kStepGroupId = 0x20001;  // No communicator gets this id.
/// After the steps of the first summary, short steps share a message.
constexpr std::uint64_t kPromptSteps = 10;
constexpr std::chrono::milliseconds kMinInterval{100};

template <class Step, class Visit>
void for_each_figure(Step& step, Visit visit) {
  visit(step.times.seconds);
  visit(step.times.waited_seconds);
  visit(step.times.input_seconds);
  visit(step.times.loader_seconds);
  for_each_field(step.traffic, [&](const char*, auto& value) { visit(value); });
}

/// A message is a list of steps. Each has its number, its rank and its figures.
class StepReports final : public runtime::Group {
 public:
  StepReports(runtime::Engine& engine, int rank, std::vector<int> ranks)
      : Group(kStepGroupId, rank, std::move(ranks)), engine_(engine) {}

  /// Returns true once for each message that is due.
  bool take_turn() noexcept {
    const std::uint64_t newest = StepLog::of_process().newest();
    if (newest == scheduled_) return false;
    const auto now = runtime::Clock::now();
    if (newest > kPromptSteps && now - scheduled_at_ < kMinInterval) return false;
    scheduled_ = newest;
    scheduled_at_ = now;
    return true;
  }

  void send() {
    LetterWriter letter;
    for (const auto& [number, step] : StepLog::of_process().own_after(sent_)) {
      letter.number(sent_ = number);
      letter.number(static_cast<std::uint32_t>(step.times.rank));
      for_each_figure(step, [&](double value) { letter.real(value); });
    }
    if (!letter.empty()) engine_.send_letter(*this, 0, letter.take());
  }

  void on_letter(int /*member*/, std::string text) override try {
    for (LetterReader letter(text); !letter.at_end();) {
      const std::uint64_t number = letter.number();
      RankStep step;
      step.times.rank = static_cast<int>(letter.number());
      for_each_figure(step, [&](double& value) {
        value = letter.real();
        if (!std::isfinite(value)) LetterReader::refuse();
      });
      StepLog::of_process().add_peer(number, step);
    }
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the summary omits these steps
  }

 private:
  runtime::Engine& engine_;
  // A communicator reports only the steps that it has been part of.
  std::uint64_t sent_ = StepLog::of_process().newest(), scheduled_ = sent_;
  runtime::Clock::time_point scheduled_at_;
};

}  // namespace

void report_steps(runtime::Engine& engine, int rank) {
  std::vector<int> ranks(engine.options().hosts.size());
  std::ranges::iota(ranks, 0);
  const auto reports = std::make_shared<StepReports>(engine, rank, std::move(ranks));
  engine.add_group(reports);
  if (rank == 0) return;
  engine.stalls().on_begin_wait([&engine, weak = std::weak_ptr(reports)] {
    if (const auto due = weak.lock(); !due || !due->take_turn()) return;
    engine.call_later({}, [weak] {
      if (const auto self = weak.lock()) self->send();
    });
  });
}

}  // namespace tersum::monitor
