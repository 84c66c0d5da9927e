// An all-gather over the control connections, between the join and the start.
#include <optional>
#include <set>
#include <utility>

#include "transport/control/join.hpp"
#include "transport/control/text.hpp"

namespace tersum::transport::control {
namespace {

/// Reads frames from links that are paused before and afterwards.
class Hearing {
 public:
  /// Gets the one frame that a rank is expected to send.
  using Take = std::function<void(int rank, ByteView body)>;

  Hearing(FrameType expected, Take take) : expected_(expected), take_(std::move(take)) {}
  ~Hearing() {
    for (const auto& link : links_) link->pause();
  }
  Hearing(const Hearing&) = delete;
  Hearing& operator=(const Hearing&) = delete;

  void listen_to(int rank, const std::shared_ptr<Link>& link) {
    links_.push_back(link);
    missing_.insert(rank);
    link->read([this, rank, from = link.get()](FrameType type,
                                               ByteView body) { hear(rank, *from, type, body); },
               [this, rank](const Status& why) {
                 fail({why.code(),
                       "rank " + std::to_string(rank) + " died (" + why.message() +
                           ") while the job was joining",
                       {},
                       rank});
               });
  }

  void run(boost::asio::io_context& context, int size, std::chrono::milliseconds limit) {
    const auto until = std::chrono::steady_clock::now() + limit;
    while (!missing_.empty() && !failure_ && std::chrono::steady_clock::now() < until) {
      if (context.stopped()) context.restart();
      context.run_one_until(until);
    }
    if (failure_) throw Error(*failure_);
    if (missing_.empty()) return;
    throw Error(Status(Code::Timeout,
                       name_ranks({missing_.begin(), missing_.end()}, size) +
                           " joined, but did not go on within " + duration_text(limit),
                       {}, *missing_.begin()));
  }

 private:
  void hear(int rank, Link& link, FrameType type, ByteView body) {
    if (type == FrameType::Report || type == FrameType::Failure) return fail(decode_status(body));
    if (type != expected_) {
      throw Error(Code::Protocol, "an unexpected control message during the join");
    }
    take_(rank, body);
    link.pause();
    missing_.erase(rank);
  }
  void fail(Status cause) {
    if (!failure_) failure_ = std::move(cause);
  }

  const FrameType expected_;
  const Take take_;
  std::vector<std::shared_ptr<Link>> links_;
  std::set<int> missing_;
  std::optional<Status> failure_;
};

std::vector<Bytes> shares_of(std::vector<Member> members) {
  std::vector<Bytes> shares;
  shares.reserve(members.size());
  for (Member& member : members) shares.push_back(std::move(member.address));
  return shares;
}

}  // namespace

std::vector<Bytes> gather_as_root(boost::asio::io_context& context,
                                  const std::vector<std::shared_ptr<Link>>& links, Bytes own,
                                  std::chrono::milliseconds limit) {
  std::vector<Member> all(links.size() + 1);
  all.front().address = std::move(own);
  Hearing hearing(FrameType::Share, [&](int rank, ByteView body) {
    if (body.size() > kMaxAddressBytes) throw Error(Code::Protocol, "a share over its limit");
    all[static_cast<std::size_t>(rank)].address.assign(body.begin(), body.end());
  });
  int rank = 0;
  for (const auto& link : links) hearing.listen_to(++rank, link);
  hearing.run(context, static_cast<int>(all.size()), limit);
  const auto table = std::make_shared<const Bytes>(encode(all));
  for (const auto& link : links) link->send(FrameType::Table, table);
  return shares_of(std::move(all));
}

std::vector<Bytes> gather_as_member(boost::asio::io_context& context,
                                    const std::shared_ptr<Link>& link, int size, Bytes own,
                                    std::chrono::milliseconds limit) {
  constexpr std::chrono::seconds kRootsVerdict{2};  // it knows better who is missing
  std::vector<Member> all;
  Hearing hearing(FrameType::Table, [&](int, ByteView body) {
    all = decode_table(body, size);
    link->set_cap(kMemberCap);
  });
  link->set_cap(table_cap(size));
  link->send(FrameType::Share, std::move(own));
  hearing.listen_to(0, link);
  hearing.run(context, size, limit + kRootsVerdict);
  return shares_of(std::move(all));
}

}  // namespace tersum::transport::control
