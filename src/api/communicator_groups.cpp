#include <algorithm>
#include <vector>

#include "src/base/rethrow.hpp"
#include "src/collectives/collectives.hpp"
#include "src/session/session.hpp"

namespace tersum {
namespace {

struct SplitEntry {
  std::int64_t color = 0, key = 0, id = 0;
};

}  // namespace

namespace runtime {

/// All ranks tell (color, key, an id for a group that this rank would be the first of); each forms
/// its own group from that. Ids are never given twice, so splits of several communicators may
/// overlap in time.
std::shared_ptr<Group> split_group(const Session& session, const std::shared_ptr<Group>& parent,
                                   int color, int key, std::chrono::milliseconds timeout) {
  auto& engine = session.engine();
  const auto size = static_cast<std::size_t>(parent->size());
  std::vector<SplitEntry> all(size);
  SplitEntry mine{color, key, 0};
  session.run_on_engine([&] { mine.id = engine.new_group_id(); });
  auto work = std::make_shared<WorkState>();
  const Signature signature{.kind = CallKind::Split};
  const std::vector<std::size_t> counts(size, sizeof(SplitEntry));
  auto operation = std::make_shared<Operation>(
      engine, parent, signature, work, timeout.count() > 0 ? timeout : session.timeout_of(*parent),
      [&](Operation& op) { return all_gather(op, &mine, all.data(), counts, DType::UInt8); });
  engine.submit(
      make_command([&engine, operation]() mutable { engine.start(std::move(operation)); }));
  Work(work).wait();
  if (color < 0) return nullptr;

  std::vector<int> ranks;
  for (int r = 0; r < parent->size(); ++r)
    if (all[static_cast<std::size_t>(r)].color == color) ranks.push_back(r);
  std::stable_sort(ranks.begin(), ranks.end(), [&](int a, int b) {
    return all[static_cast<std::size_t>(a)].key < all[static_cast<std::size_t>(b)].key;
  });
  std::vector<int> members;
  int rank = 0;
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    members.push_back(parent->world(ranks[i]));
    if (ranks[i] == parent->rank()) rank = static_cast<int>(i);
  }
  const auto id = static_cast<std::uint32_t>(all[static_cast<std::size_t>(ranks.front())].id);
  if (id == 0)
    throw Error(Code::Unsupported, "rank " + std::to_string(members.front()) +
                                       " has been the first of too many groups: split less often");
  auto group = std::make_shared<Group>(id, rank, std::move(members));
  group->inherit_timeout(parent);
  return group;
}

}  // namespace runtime

Communicator Communicator::split(int color, int key) try {
  if (!state_)
    throw Error(Code::InvalidState,
                "this Communicator is empty: get one from connect() or split()");
  state_->session->require_usable();
  runtime::Engine::require_may_block("split()");
  ++state_->calls;  // as a rank does that makes another call in its place
  auto group = runtime::split_group(*state_->session, state_->group, color, key);
  if (!group) return {};
  return Communicator(std::make_shared<CommunicatorState>(state_->session, std::move(group)),
                      is_exact_);
} catch (...) {
  rethrow_as_error("split");
}

/// The members meet in a group that each of them can name by itself, and split that: so they get an
/// id that nobody else has, and what fails there concerns nobody else.
Communicator Communicator::create_group(std::span<const int> ranks,
                                        const CallOptions& options) try {
  if (!state_)
    throw Error(Code::InvalidState,
                "this Communicator is empty: get one from connect() or split()");
  const Session& session = *state_->session;
  session.require_usable();
  runtime::Engine::require_may_block("create_group()");
  const auto refuse = [](const std::string& what) {
    throw Error(Code::InvalidArgument, "create_group: " + what);
  };
  if (options.timeout.count() < 0) refuse("the timeout is negative");
  if (options.tag < 0) refuse("a tag is not negative");
  std::vector<int> members;
  std::uint64_t digest = runtime::mix(state_->group->id(), static_cast<std::uint64_t>(options.tag));
  for (const int rank : ranks) {
    const int member = world_rank(rank);
    if (std::ranges::count(members, member) > 0)
      refuse("rank " + std::to_string(rank) + " is there twice");
    members.push_back(member);
    digest = runtime::mix(digest, static_cast<std::uint64_t>(member));
  }
  const auto own = std::ranges::find(members, session.rank());
  if (own == members.end())
    refuse("rank " + std::to_string(rank()) + ", which calls it, is not among the ranks");
  session.run_on_engine(
      [&] { digest = runtime::mix(digest, ++state_->group->groups_made[digest]); });
  const CommunicatorState meeting(
      state_->session,
      std::make_shared<runtime::Group>(runtime::Engine::meeting_id(digest),
                                       static_cast<int>(own - members.begin()), members));
  meeting.group->inherit_timeout(state_->group);
  auto group = runtime::split_group(session, meeting.group, 0, 0, options.timeout);
  return Communicator(std::make_shared<CommunicatorState>(state_->session, std::move(group)),
                      is_exact_);
} catch (...) {
  rethrow_as_error("create_group");
}

}  // namespace tersum
