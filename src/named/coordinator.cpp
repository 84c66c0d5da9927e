#include "src/named/coordinator.hpp"

#include <algorithm>
#include <cstdio>
#include <numeric>
#include <ranges>
#include <set>
#include <utility>

#include "src/exchange/slice_job.hpp"

namespace tersum {
namespace {

constexpr std::size_t kNamesInReport = 6, kNamesInError = 50;

std::string quoted(const Terms& terms) {
  return std::string(to_string(terms.kind)) + " \"" + terms.name + "\"";
}

}  // namespace

void write_numbers(LetterWriter& letter, std::vector<std::uint32_t> numbers) {
  std::ranges::sort(numbers);
  const std::uint32_t first = numbers.front(), span = numbers.back() - first + 1;
  const bool as_bits = span <= 8 * numbers.size();
  letter.number(std::uint64_t{first} << 1 | static_cast<unsigned>(as_bits));
  if (as_bits) {
    std::string bits((span + 7) / 8, '\0');
    for (const std::uint32_t number : numbers)
      bits[(number - first) / 8] |= static_cast<char>(1u << (number - first) % 8);
    letter.text(bits);
    return;
  }
  letter.number(numbers.size());
  for (std::uint32_t last = first; const std::uint32_t number : numbers)
    letter.number(number - std::exchange(last, number));
}

std::vector<std::uint32_t> read_numbers(LetterReader& letter, std::size_t limit) {
  const std::uint64_t head = letter.number();
  std::vector<std::uint32_t> numbers;
  const auto add = [&](std::uint64_t number) {
    if (number >= limit) LetterReader::refuse();
    numbers.push_back(static_cast<std::uint32_t>(number));
  };
  std::uint64_t next = head >> 1;
  if ((head & 1) != 0) {
    for (const char byte : letter.text())
      for (int bit = 0; bit < 8; ++bit, ++next)
        if ((byte >> bit & 1) != 0) add(next);
  } else {
    for (std::size_t count = letter.count(); count > 0; --count) add(next += letter.below(limit));
  }
  return numbers;
}

const Terms& Coordinator::Call::terms() const {
  return *std::ranges::find_if(views, [](const View& view) {
            return view.terms != nullptr;
          })->terms;
}

Coordinator::Coordinator(std::vector<int> members, const Options& options)
    : members_(std::move(members)),
      options_(options),
      scheduler_(options.schedule),
      known_(members_.size()),
      presence_(members_.size(), Presence::Here),
      letters_(members_.size()) {}

// ---- what members say ----

void Coordinator::hear(int member, std::string_view text) {
  const auto from = static_cast<std::size_t>(member);
  last_event_ = Clock::now();
  LetterReader letter(text);
  while (!letter.at_end()) {
    switch (static_cast<Tell>(letter.number())) {
      case Tell::Call: {
        auto& known = known_[from];  // numbers are given one after another
        const auto number = static_cast<std::uint32_t>(letter.below(known.size() + 1));
        auto terms = std::make_shared<Terms>(read_terms(letter, static_cast<int>(members_.size())));
        if (known.size() == number) known.emplace_back();
        known[number] = std::move(terms);
        take(from, number, known[number]);
        break;
      }
      case Tell::Again:
        for (const std::uint32_t number : read_numbers(letter, known_[from].size()))
          take(from, number, known_[from][number]);
        break;
      case Tell::Join:
        join(from, letter.number() != 0);
        break;
      case Tell::Leave:
        lose(member, Status(Code::PeerLost,
                            "rank " + std::to_string(members_[from]) + " has ended its named calls",
                            {}, members_[from]));
        break;
      default:
        LetterReader::refuse();
    }
  }
}

void Coordinator::take(std::size_t member, std::uint32_t number,
                       std::shared_ptr<const Terms> terms) {
  const auto [found, is_new] = open_.try_emplace(terms->name);
  Call& call = found->second;
  if (is_new) {
    call.views.resize(members_.size());
    call.since = Clock::now();
  }
  // Most members say the same: it is kept once.
  if (!is_new && call.terms() == *terms) {
    terms = std::ranges::find_if(call.views, [](const View& view) {
              return view.terms != nullptr;
            })->terms;
    known_[member][number] = terms;
  }
  if (!call.is_absent(member)) LetterReader::refuse();
  call.views[member] = {std::move(terms), number};
  ++call.heard;
  if (look_at(call)) open_.erase(found);
}

void Coordinator::join(std::size_t member, bool everything) {
  if (presence_[member] != Presence::Here) LetterReader::refuse();
  presence_[member] = everything ? Presence::JoinedForAll : Presence::Joined;
  last_joined_ = members_[member];
  ++joined_count_;
  look_at_all();
}

void Coordinator::lose(int member, const Status& why) {
  const auto gone = static_cast<std::size_t>(member);
  if (presence_[gone] == Presence::Left) return;
  if (presence_[gone] != Presence::Here) --joined_count_;
  presence_[gone] = Presence::Left;
  if (departure_.is_ok()) departure_ = why;  // others may have left because of it
  look_at_all();
  if (gone == 0)  // with this coordinator
    for (std::size_t m = 1; m < members_.size(); ++m)
      write_status(say(m, Order::End), departure_, {});
}

/// After a change of who is present.
void Coordinator::look_at_all() {
  for (auto call = open_.begin(); call != open_.end();)
    call = look_at(call->second) ? open_.erase(call) : std::next(call);
  if (joined_count_ == 0) return;
  if (!departure_.is_ok()) {  // it will never join
    for (std::size_t m = 0; m < members_.size(); ++m) {
      if (presence_[m] != Presence::Joined && presence_[m] != Presence::JoinedForAll) continue;
      presence_[m] = Presence::Here;
      LetterWriter& letter = say(m, Order::Fail);
      letter.number(kMostNumbers);
      write_status(letter, departure_, "join: ");
    }
    joined_count_ = 0;
  } else if (joined_count_ == static_cast<int>(members_.size())) {
    joined_count_ = 0;
    for (std::size_t m = 0; m < members_.size(); ++m) {
      presence_[m] = Presence::Here;
      say(m, Order::Joined).number(static_cast<std::uint64_t>(last_joined_));
    }
  }
}

// ---- what becomes of a call ----

/// True if the call waits for nobody any more.
bool Coordinator::look_at(Call& call) {
  if (!departure_.is_ok()) {
    fail(call, departure_);
    return true;
  }
  // Where a rank has joined that all must wait for, others need not wait for each other.
  const bool goes_on =
      call.terms().kind == NamedKind::AllReduce || call.terms().kind == NamedKind::Barrier;
  for (std::size_t m = 0; m < members_.size() && !goes_on; ++m)
    if (call.is_absent(m) && presence_[m] == Presence::Joined) {
      fail(call, Status(Code::Mismatch,
                        "rank " + std::to_string(members_[m]) +
                            " has joined, without more data: only all-reduces go on then, unless "
                            "join() says otherwise"));
      return true;
    }
  if (call.heard + joined_count_ < static_cast<int>(members_.size())) return false;
  for (std::size_t m = 0; m < members_.size(); ++m)
    if (call.is_absent(m) && presence_[m] == Presence::Here) return false;
  if (const Status why = refusal(call); !why.is_ok())
    fail(call, why);
  else
    make_ready(std::move(call));
  return true;
}

/// Ok, or why the call cannot run though everybody has made it.
Status Coordinator::refusal(const Call& call) const {
  std::vector<const Terms*> views;
  std::vector<int> ranks;
  for (std::size_t m = 0; m < members_.size(); ++m) {
    if (call.is_absent(m)) continue;
    views.push_back(call.views[m].terms.get());
    ranks.push_back(members_[m]);
  }
  if (const std::string text = difference(views, ranks); !text.empty())
    return Status(Code::Mismatch, text);
  const Terms& terms = call.terms();
  const auto root = static_cast<std::size_t>(terms.root);
  if (terms.kind != NamedKind::Broadcast || !call.is_absent(root)) return {};
  return Status(Code::Mismatch,
                "its root, rank " + std::to_string(members_[root]) + ", has joined");
}

void Coordinator::fail(const Call& call, const Status& status) {
  for (std::size_t m = 0; m < members_.size(); ++m) {
    if (call.is_absent(m)) continue;
    LetterWriter& letter = say(m, Order::Fail);
    letter.number(call.views[m].number);
    write_status(letter, status, quoted(call.terms()) + ": ");
  }
}

void Coordinator::write_status(LetterWriter& letter, const Status& status,
                               const std::string& subject) const {
  letter.number(static_cast<std::uint64_t>(status.code()));
  letter.number(static_cast<std::uint64_t>(status.rank() + 1));
  letter.text(subject + status.message());
}

void Coordinator::make_ready(Call call) {
  if (call.terms().kind == NamedKind::Barrier) {  // they have met
    for (std::size_t m = 0; m < members_.size(); ++m)
      if (!call.is_absent(m)) say(m, Order::Meet).number(call.views[m].number);
    return;
  }
  scheduler::SliceId id = static_cast<scheduler::SliceId>(ready_.size());
  if (!free_ids_.empty()) {
    id = free_ids_.back();
    free_ids_.pop_back();
  }
  int priority = call.terms().priority;
  for (const View& view : call.views)
    if (view.terms) priority = std::min(priority, view.terms->priority);
  scheduler_.on_ready(id, priority, std::max(call.terms().bytes(), runtime::kSmallestCharge));
  ready_.emplace(id, std::move(call));
}

void Coordinator::on_run_end(std::uint64_t run) {
  last_event_ = Clock::now();
  const auto ended = running_.extract(run);
  for (const scheduler::SliceId id : ended.mapped()) release(id);
}

void Coordinator::release(scheduler::SliceId id) {
  scheduler_.on_done(id);
  ready_.erase(id);
  free_ids_.push_back(id);
}

// ---- what members are told ----

/// True if both can be one all-reduce: where an absent member has no values, the operator decides
/// whether it takes part.
bool Coordinator::fits(const Call& first, const Call& call) const {
  const Terms &a = first.terms(), &b = call.terms();
  if (a.kind != NamedKind::AllReduce || b.kind != a.kind || a.op != b.op ||
      a.pre_scale != b.pre_scale || a.post_scale != b.post_scale || a.on_device != b.on_device)
    return false;
  for (std::size_t m = 0; m < members_.size(); ++m)
    if (first.is_absent(m) != call.is_absent(m)) return false;
  return true;
}

std::vector<std::string> Coordinator::decide() {
  std::vector<scheduler::SliceId> together;
  std::size_t bytes = 0;
  const auto close = [&] {
    if (!together.empty()) run(std::exchange(together, {}));
    bytes = 0;
  };
  while (running_.size() < static_cast<std::size_t>(options_.runs)) {
    const auto grant = scheduler_.next();
    if (!grant) break;
    const Call& call = ready_.at(grant->slice);
    if (!departure_.is_ok()) {
      fail(call, departure_);
      release(grant->slice);
      continue;
    }
    const std::size_t more = call.terms().bytes();
    if (!together.empty() &&
        (!fits(ready_.at(together.front()), call) || bytes + more > options_.fuse_bytes))
      close();
    together.push_back(grant->slice);
    bytes += more;
  }
  close();
  std::vector<std::string> letters;
  for (LetterWriter& letter : letters_) letters.push_back(letter.take());
  return letters;
}

void Coordinator::run(const std::vector<scheduler::SliceId>& calls) {
  for (std::size_t m = 0; m < members_.size(); ++m) write_run(m, calls);
  running_.emplace(next_run_++, calls);
}

/// Members without a view of the calls; the calls, each as the member's number + 1, or 0 and its
/// terms; rows.
void Coordinator::write_run(std::size_t member, const std::vector<scheduler::SliceId>& calls) {
  LetterWriter& letter = say(member, Order::Run);
  const Call& first = ready_.at(calls.front());
  std::vector<std::size_t> absent;
  for (std::size_t m = 0; m < members_.size(); ++m)
    if (first.is_absent(m)) absent.push_back(m);
  letter.number(absent.size());
  for (const std::size_t m : absent) letter.number(m);
  letter.number(calls.size());
  for (const scheduler::SliceId id : calls) {
    const Call& call = ready_.at(id);
    if (call.is_absent(member)) {
      letter.number(0);
      write(letter, call.terms());
    } else {
      letter.number(std::uint64_t{call.views[member].number} + 1);
    }
    write_rows(member, call);
  }
}

/// For what is ragged, by tensor, the rows that come from each member.
void Coordinator::write_rows(std::size_t member, const Call& call) {
  const Terms& terms = call.terms();
  if (terms.kind != NamedKind::AllGather && terms.kind != NamedKind::AllToAll) return;
  for (std::size_t t = 0; t < terms.tensors.size(); ++t)
    for (const View& view : call.views) {
      if (!view.terms)
        letters_[member].number(0);
      else
        letters_[member].number(terms.kind == NamedKind::AllGather ? view.terms->tensors[t].rows()
                                                                   : view.terms->splits[member]);
    }
}

LetterWriter& Coordinator::say(std::size_t member, Order order) {
  letters_[member].number(static_cast<std::uint64_t>(order));
  return letters_[member];
}

// ---- who is late ----

void Coordinator::report_late(Clock::duration patience) {
  std::map<std::vector<int>, std::vector<Call*>> late;  // by who has not called
  for (auto& [name, call] : open_) {
    std::vector<int> missing;
    for (std::size_t m = 0; m < members_.size(); ++m)
      if (call.is_absent(m) && presence_[m] == Presence::Here) missing.push_back(members_[m]);
    late[missing].push_back(&call);
  }
  const auto now = Clock::now();
  for (auto& [missing, calls] : late) {
    std::ranges::sort(calls, {}, &Call::since);
    const auto waited = now - calls.front()->since;
    if (waited < std::max(patience, 2 * calls.front()->reported)) continue;
    std::string text =
        rank_list(missing) + (missing.size() == 1 ? " has" : " have") + " not called ";
    for (std::size_t i = 0; i < std::min(calls.size(), kNamesInReport); ++i)
      text += (i == 0 ? "" : ", ") + quoted(calls[i]->terms());
    if (calls.size() > kNamesInReport)
      text += " and " + std::to_string(calls.size() - kNamesInReport) + " more";
    char seconds[64];
    std::snprintf(seconds, sizeof(seconds), "; others have waited for %.1f s",
                  std::chrono::duration<double>(waited).count());
    text += seconds;
    for (Call* call : calls) call->reported = waited;
    for (std::size_t m = 0; m < members_.size(); ++m)
      if (m == 0 || std::ranges::count(missing, members_[m]) > 0) say(m, Order::Say).text(text);
  }
}

void Coordinator::fail_unmatched(Clock::duration timeout) {
  if (open_.empty() || !ready_.empty() || Clock::now() - last_event_ < timeout) return;
  std::map<std::vector<int>, std::set<std::string>> made;  // by who has called
  std::set<int> waiting;
  for (const auto& [name, call] : open_) {
    std::vector<int> ranks;
    for (std::size_t m = 0; m < members_.size(); ++m)
      if (!call.is_absent(m)) ranks.push_back(members_[m]);
    waiting.insert(ranks.begin(), ranks.end());
    made[ranks].insert(quoted(call.terms()));
  }
  for (std::size_t m = 0; m < members_.size(); ++m)
    if (presence_[m] == Presence::Here && !waiting.contains(members_[m])) return;  // It is late.
  std::string text = "all ranks wait in calls that find no match";
  for (const auto& [ranks, names] : made) {
    text += "; only " + rank_list(ranks) + (ranks.size() == 1 ? " has" : " have") + " called ";
    std::size_t count = 0;
    for (const std::string& name : names | std::views::take(kNamesInError))
      text += (count++ == 0 ? "" : ", ") + name;
    if (names.size() > count) text += " and " + std::to_string(names.size() - count) + " more";
  }
  const Status why(Code::Mismatch, text + ". Make the same calls on all ranks, with equal names");
  for (const auto& [name, call] : std::exchange(open_, {})) fail(call, why);
}

}  // namespace tersum
