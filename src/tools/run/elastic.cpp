#include "src/tools/run/elastic.hpp"

#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>

#include <algorithm>
#include <filesystem>

#include "src/base/launcher_board.hpp"

namespace tersum::tools {
namespace {

constexpr int kRounds = 3;  // so often all ranks may fail before the launcher gives up
constexpr std::size_t kLocalSeeds = 64;

int cell_of(std::size_t slot) {
  return board::kFirstRankCell + board::kCellsPerRank * static_cast<int>(slot);
}

/// Whether somebody else has ended the process, as when a machine is taken away.
bool was_preempted(int wait_status) {
  if (!WIFSIGNALED(wait_status)) return WEXITSTATUS(wait_status) == 128 + SIGTERM;
  return WTERMSIG(wait_status) == SIGKILL || WTERMSIG(wait_status) == SIGTERM;
}

}  // namespace

ElasticSlots::ElasticSlots(const JobOptions& options, Say say, Answer answer)
    : options_(options),
      elastic_(options.elastic.value()),
      say_(std::move(say)),
      answer_(std::move(answer)),
      slots_(static_cast<std::size_t>(options.ranks)),
      elsewhere_(elastic_.join) {
  int port = elastic_.port;
  for (Slot& slot : slots_) {
    slot.address = is_alone() ? "127.0.0.1:" + std::to_string(ports_.emplace_back().port())
                              : elastic_.host + ":" + std::to_string(port++);
    slot.start_at = Clock::now();
    std::erase(elsewhere_, slot.address);
  }
  may_found_ = elastic_.join.empty() || elastic_.join.front() == slots_.front().address;
  board_ = ::memfd_create("tersum-run", MFD_CLOEXEC);
  write_board(board::kAloneCell, is_alone() ? elastic_.hang_timeout.count() + 1 : 0);
  tell_ranks();
}

ElasticSlots::~ElasticSlots() {
  ::close(board_);
}

// ---- the board ----

void ElasticSlots::write_board(int cell, std::int64_t value) const {
  if (board_ < 0 || !board::write(board_, cell, value))
    throw std::system_error(errno, std::generic_category(), "cannot share a file with the ranks");
}

void ElasticSlots::tell_ranks() const {
  const auto counts = [](const Slot& slot) { return slot.pid != 0 || slot.start_at; };
  write_board(board::kRanksCell, std::ranges::count_if(slots_, counts));
}

void ElasticSlots::read_board() {
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    Slot& slot = slots_[i];
    if (slot.pid == 0 || slot.is_dismissed) continue;
    const std::int64_t progress = board::read(board_, cell_of(i));
    if (std::exchange(slot.progress, progress) != progress) slot.level_at = Clock::now();
    slot.reached = board::read(board_, board::reached_cell(cell_of(i)));
    if (progress != board::kOutside) may_found_ = slot.founds = false;
  }
}

bool ElasticSlots::has_member() const {
  return std::ranges::any_of(
      slots_, [](const Slot& slot) { return slot.founds || slot.progress != board::kOutside; });
}

// ---- starts ----

std::optional<int> ElasticSlots::due() const {
  if (std::ranges::any_of(slots_, &Slot::is_dismissed)) return std::nullopt;
  const auto found = std::ranges::find_if(
      slots_, [](const Slot& slot) { return slot.start_at && *slot.start_at <= Clock::now(); });
  if (found == slots_.end()) return std::nullopt;
  return static_cast<int>(found - slots_.begin());
}

void ElasticSlots::prepare(int slot, ChildOptions& child) {
  const auto index = static_cast<std::size_t>(slot);
  Slot& own = slots_[index];
  own.founds = may_found_ && !has_member();
  write_board(cell_of(index), board::kOutside);
  write_board(board::reached_cell(cell_of(index)), 0);
  std::vector<std::string> seeds;
  for (const Slot& other : slots_) {
    const bool leads = other.founds || other.progress != board::kOutside;
    if (&other != &own) seeds.insert(leads ? seeds.begin() : seeds.end(), other.address);
  }
  seeds.resize(std::min(seeds.size(), kLocalSeeds));
  seeds.insert(has_member() ? seeds.end() : seeds.begin(), elsewhere_.begin(), elsewhere_.end());
  if (own.founds) seeds = elsewhere_;  // the job may have outlived an earlier launcher here
  std::string join;
  for (const std::string& seed : seeds) join.append(join.empty() ? "" : ",").append(seed);

  const auto set = [&](const char* name, const std::string& value) {
    child.environment.emplace_back(name, value);
  };
  const auto path = std::filesystem::canonical("/proc/self") / "fd" / std::to_string(board_);
  set(board::kVariable, std::to_string(cell_of(index)) + ":" + path.string());
  set(board::kListenVariable, own.address);
  set(board::kJoinVariable, join);
  set(board::kMayFoundVariable, own.founds && !seeds.empty() ? "1" : "0");
  set("TERSUM_ROOT", seeds.empty() ? own.address : seeds.front());
  set("TERSUM_RANK", seeds.empty() ? "0" : "");  // whatever has started tersum-run
  set("TERSUM_SIZE", seeds.empty() ? "1" : "");
  set("LOCAL_RANK", std::to_string(slot));
  if (options_.horovod.empty()) return;
  set("HOROVOD_ELASTIC", "1");
  set("HOROVOD_ELASTIC_WORKER", std::to_string(starts_));
}

void ElasticSlots::on_start(int slot, pid_t pid) {
  Slot& own = slots_[static_cast<std::size_t>(slot)];
  own.pid = pid;
  own.start_at.reset();
  own.level_at = Clock::now();
  ++starts_;
}

// ---- ends ----

void ElasticSlots::finish() {
  has_finished_ = true;
  for (Slot& slot : slots_) slot.start_at.reset();
  tell_ranks();
}

void ElasticSlots::on_exit(int slot, int wait_status, int code, const std::string& how) {
  read_board();
  Slot& own = slots_[static_cast<std::size_t>(slot)];
  const Slot ended = std::exchange(own, Slot{});
  own.address = ended.address;
  if (ended.is_dismissed) {
    if (!has_finished_ && !has_given_up_) own.start_at = Clock::now();
    return tell_ranks();
  }
  ending_.add(ended.reached, code);
  answer_({{"type", "ended"}, {"count", ended.reached}, {"code", code}});
  if (code == 0) return finish();
  ::kill(-ended.pid, SIGKILL);  // its helpers would pile up
  const bool is_replaced = !has_finished_ && !has_given_up_ && restarts_ < elastic_.max_restarts;
  say_("rank " + std::to_string(slot) + " " + how +
       (is_replaced || has_finished_ ? "" : "; the limit of restarts is reached"));
  if (is_replaced) {
    ++restarts_;
    own.start_at = Clock::now() + elastic_.restart_delay;
  }
  tell_ranks();
  if (has_member() || has_finished_) return;
  const bool was_member = ended.progress != board::kOutside;
  if (!is_alone() && was_member) {
    strikes_ = 0;  // the next one shows whether the job lives elsewhere
  } else if (!was_preempted(wait_status)) {
    strikes_ += was_member ? options_.ranks : 1;
  }
  if (strikes_ >= kRounds * options_.ranks) give_up("the ranks fail again and again");
}

void ElasticSlots::look() {
  read_board();
  end_hung_ranks();
  const std::int64_t reached = std::ranges::max_element(slots_, {}, &Slot::reached)->reached;
  if (std::exchange(answered_, reached) != reached)
    answer_({{"type", "reached"}, {"count", reached}});
  const bool has_state = has_member() || may_found_;
  if (std::exchange(has_state_, has_state) != has_state)
    answer_({{"type", "state"}, {"is_here", has_state}});
  if (has_member() || has_finished_ || has_given_up_) return;
  if (std::ranges::any_of(slots_, &Slot::is_dismissed)) return;
  const auto waits = [](const Slot& slot) { return slot.start_at.has_value(); };
  if (may_found_ && std::ranges::any_of(slots_, waits)) return;  // the next one founds the job
  if (may_found_ || elsewhere_.empty()) on_loss();
}

/// No rank here has the job's state, and none can get it.
void ElasticSlots::on_loss() {
  if (!is_alone() && !may_found_)
    return give_up("no member of the job is left here, and --join names no other host");
  if (!due() && std::ranges::count(slots_, 0, &Slot::pid) == options_.ranks)
    return give_up("all ranks have failed");
  if (!std::exchange(may_found_, true))
    say_("all ranks have ended that had the state of training: it begins anew");
  ending_ = {};
  // They may have heard of the old job, and would refuse another one.
  for (Slot& slot : slots_) {
    slot.is_dismissed = slot.pid != 0;
    if (slot.is_dismissed) ::kill(-slot.pid, SIGKILL);
  }
}

void ElasticSlots::on_loss_everywhere() {
  read_board();
  if (!has_member()) give_up("all ranks have ended that had the state of training");
}

void ElasticSlots::end_hung_ranks() {
  const auto now = Clock::now();
  const std::int64_t first = std::ranges::max_element(slots_, {}, &Slot::progress)->progress;
  for (std::size_t i = 0; i < slots_.size(); ++i) {
    Slot& slot = slots_[i];
    const bool is_newcomer = slot.progress == board::kOutside;
    // While the members form no epoch, a newcomer that hangs may be the cause.
    if (slot.pid == 0 || slot.progress == first || (is_newcomer && !board::is_between(first)))
      slot.level_at = now;
    if (now - slot.level_at <= elastic_.hang_timeout || slot.is_dismissed) continue;
    slot.is_dismissed = is_newcomer;
    if (!is_newcomer) {
      say_("rank " + std::to_string(i) + " has not come back for " +
           std::to_string(elastic_.hang_timeout.count()) + " ms: it is ended");
    }
    ::kill(-slot.pid, SIGKILL);
    slot.level_at = now;
  }
}

void ElasticSlots::give_up(const std::string& why) {
  if (!std::exchange(has_given_up_, true)) say_(why + ": none is started again");
  for (Slot& slot : slots_) slot.start_at.reset();
}

std::optional<int> ElasticSlots::outcome() const {
  if (has_member()) return std::nullopt;
  if (has_finished_) return ending_.code();  // who still runs has come too late
  if (has_given_up_) return 1;
  const auto counts = [this](const Slot& slot) {
    return slot.pid != 0 || (slot.start_at && !is_alone());
  };
  return std::ranges::any_of(slots_, counts) ? std::nullopt : std::optional(1);
}

}  // namespace tersum::tools
