#include "src/monitor/monitor.hpp"

#include <algorithm>
#include <list>
#include <numeric>
#include <optional>
#include <utility>

#include "src/base/letter.hpp"
#include "src/engine/stall_monitor.hpp"
#include "src/monitor/metrics.hpp"
#include "src/monitor/report.hpp"
#include "src/monitor/step_reports.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/door.hpp"

namespace tersum::monitor {
namespace {

using transport::control::Door;
using transport::control::FrameType;
using transport::control::while_alive;

/// No communicator gets it: the world is 1, and each rank counts its groups from 2.
constexpr std::uint32_t kGroupId = 0x10001;
constexpr std::chrono::seconds kAnswerTime{2};
constexpr std::uint64_t kOldestAge = std::uint64_t{1} << 60;  // in ticks of the clock
/// Of each host. With two, tersum-status gets an answer also if one of them is stopped.
constexpr int kListeners = 2;

std::vector<int> all_ranks(const runtime::Engine& engine) {
  std::vector<int> ranks(engine.options().hosts.size());
  std::ranges::iota(ranks, 0);
  return ranks;
}

/// A group of all ranks, which write each other letters: who is asked by tersum-status asks the
/// others. If some are silent, it asks the rest once more, for what they have last heard of these.
///
/// A question is a number, 0, the count and the ages of the bounds of the asker's last steps, and the
/// silent ranks. Ages need no common clock. The answer is that number, 1, and a report.
class Monitor final : public runtime::Group, public std::enable_shared_from_this<Monitor> {
 public:
  Monitor(runtime::Engine& engine, const Config& config, int rank)
      : Group(kGroupId, rank, all_ranks(engine)), engine_(engine), job_(config.job) {
    if (!config.metrics.empty()) metrics_.emplace(engine, config, rank);
  }
  ~Monitor() override {
    if (door_) door_->close();
  }
  Monitor(const Monitor&) = delete;
  Monitor& operator=(const Monitor&) = delete;

  void listen(const Config& config, const Placement& placement);

  void on_letter(int member, std::string text) override {
    // A caller may be driving the engine, and the sockets here belong to its own thread.
    engine_.submit(runtime::make_command([weak = weak_from_this(), member, text = std::move(text)] {
      if (const auto self = weak.lock()) self->read(member, text);
    }));
  }

 private:
  struct Question {
    std::uint64_t number = 0;
    Door::GuestPtr guest;
    std::vector<std::string> reports;  ///< by rank
    std::set<int> silent;              ///< in the round before
    std::vector<runtime::Clock::duration> periods;
    int missing = 0;
  };

  void let_in(const Door::GuestPtr& guest);
  void ask_all(Question& question);
  void read(int member, std::string_view text);
  void reply(std::uint64_t number);

  runtime::Engine& engine_;
  const std::string job_;
  std::optional<MetricsFile> metrics_;
  transport::JoinRequest request_;  // of the door
  std::shared_ptr<Door> door_;
  std::list<Question> questions_;
  std::uint64_t last_number_ = 0;
};

void Monitor::listen(const Config& config, const Placement& placement) {
  const bool stays_here = placement.is_local || placement.secret.empty();
  request_.root_host = stays_here ? "127.0.0.1" : "::";
  request_.root_may_be_forwarded = !stays_here;
  if (!stays_here) request_.interface = config.interface;
  for (int port = config.status_port; port < std::min(config.status_port + kStatusPorts, 65536);
       ++port) {
    request_.root_ports.push_back(static_cast<std::uint16_t>(port));
  }
  request_.job = kStatusJob;
  request_.secret = placement.secret;
  door_ = std::make_shared<Door>(
      engine_.context(), request_,
      Door::Owner{[this](const Door::GuestPtr& guest, const auto&) { let_in(guest); },
                  [](const Door::GuestPtr&, const Status&) {}});
  try {
    door_->open();
  } catch (const Error& error) {  // the job does not need it
    door_.reset();
    engine_.logger().info("tersum-status cannot ask this rank: " + error.status().message());
  }
}

void Monitor::let_in(const Door::GuestPtr& guest) {
  guest->rank = 0;
  guest->link->send(FrameType::Accepted, transport::control::encode_count(0));
  guest->link->send(FrameType::Table,
                    transport::control::encode(std::vector<transport::Member>(1)));
  Question& question = questions_.emplace_back();
  question.guest = guest;
  question.reports.resize(members().size());
  ask_all(question);
}

void Monitor::ask_all(Question& question) {
  question.number = ++last_number_;
  question.missing = 0;
  question.periods = engine_.stalls().waits().recent_periods(runtime::Clock::now());
  question.reports[static_cast<std::size_t>(rank())] =
      rank_report(engine_, rank(), question.periods, question.silent);
  LetterWriter letter;
  letter.number(question.number);
  letter.number(0);
  letter.number(question.periods.size());
  for (const auto age : question.periods) letter.number(static_cast<std::uint64_t>(age.count()));
  for (const int silent : question.silent) letter.number(static_cast<std::uint64_t>(silent));
  const std::string text = letter.take();
  const std::set<int> left = engine_.activity().left;
  for (const int member : members()) {
    if (member == rank() || left.contains(member) || question.silent.contains(member)) continue;
    engine_.send_letter(*this, member, text);
    ++question.missing;
  }
  engine_.call_later(question.missing > 0 ? kAnswerTime : std::chrono::seconds(0),
                     while_alive(shared_from_this(), [number = question.number](Monitor& self) {
                       self.reply(number);
                     }));
}

void Monitor::read(int member, std::string_view text) try {
  LetterReader letter(text);
  const std::uint64_t number = letter.number();
  if (letter.below(2) == 0) {
    std::vector<runtime::Clock::duration> periods(letter.count());
    for (auto& age : periods) age = runtime::Clock::duration(letter.below(kOldestAge));
    std::set<int> silent;
    while (!letter.at_end()) silent.insert(static_cast<int>(letter.below(members().size())));
    LetterWriter answer;
    answer.number(number);
    answer.number(1);
    answer.raw(rank_report(engine_, rank(), periods, silent));
    return engine_.send_letter(*this, member, answer.take());
  }
  const auto question = std::ranges::find(questions_, number, &Question::number);
  if (question == questions_.end()) return;
  question->reports[static_cast<std::size_t>(member)] = letter.rest();
  if (--question->missing == 0) reply(number);
} catch (const Error&) {  // NOLINT(bugprone-empty-catch): that rank counts as silent
}

void Monitor::reply(std::uint64_t number) {
  const auto question = std::ranges::find(questions_, number, &Question::number);
  if (question == questions_.end()) return;
  if (question->missing > 0 && question->silent.empty()) {
    for (const int member : members()) {
      if (question->reports[static_cast<std::size_t>(member)].empty())
        question->silent.insert(member);
    }
    return ask_all(*question);
  }
  const std::string report =
      job_report(job_, question->reports, question->periods, engine_.activity().left);
  question->guest->link->send(FrameType::Letter,
                              transport::control::joined({transport::control::as_bytes(report)}));
  question->guest->link->close_after_flush();
  questions_.erase(question);
}

}  // namespace

void start(runtime::Engine& engine, const Config& config, const Placement& placement) {
  const auto monitor = std::make_shared<Monitor>(engine, config, placement.rank);
  const std::vector<int>& hosts = engine.options().hosts;
  const auto own = hosts.begin() + placement.rank;
  // Emulated hosts share one machine's ports.
  const auto before = placement.is_local ? placement.rank : std::count(hosts.begin(), own, *own);
  if (placement.listens && config.status_port != 0 && before < kListeners) {
    monitor->listen(config, placement);
  }
  engine.add_group(monitor);
  report_steps(engine, placement.rank);
}

}  // namespace tersum::monitor
