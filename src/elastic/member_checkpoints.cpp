// What a member saves for a later job, and how members give each other such bytes.
#include <algorithm>
#include <string_view>

#include "src/elastic/member.hpp"
#include "src/sync/checkpoint.hpp"

namespace tersum::elastic {
namespace {

// The format: this text and its version; then, for each exchange, its number of results and its
// checkpoint. Each is a part of sync::Writer.
constexpr std::string_view kSavedJob = "tersume";

template <class ResidualsOf>
std::vector<std::byte> saved_job(std::span<const std::uint64_t> results, ResidualsOf residuals_of) {
  sync::Writer to;
  const std::string format = std::string(kSavedJob) + "1";
  to.put(std::as_bytes(std::span(format)));
  for (std::size_t e = 0; e < results.size(); ++e) {
    to.put_number(results[e]);
    to.put_all(residuals_of(e));
  }
  return to.take();
}

}  // namespace

std::vector<std::byte> Member::save() {
  return saved_job(position_.by_exchange, [&](std::size_t e) { return exchanges_[e].residuals(); });
}

std::vector<std::vector<std::byte>> Member::fetch() {
  std::vector<std::vector<std::vector<std::byte>>> fetched;
  std::size_t others = 0;
  for (const LastingExchange& exchange : exchanges_) {
    others = std::max(others, fetched.emplace_back(exchange.fetch()).size());
    if (exchange.has_state() && fetched.back().empty()) return {};
  }
  std::vector<std::vector<std::byte>> all;
  for (std::size_t other = 0; other < others; ++other) {
    all.push_back(saved_job(position_.by_exchange, [&](std::size_t e) {
      return fetched[e].empty() ? std::vector<std::byte>() : std::move(fetched[e][other]);
    }));
  }
  return all;
}

void Member::load(std::span<const std::span<const std::byte>> saved, bool of_this_rank) {
  require_usable();
  std::vector<std::vector<std::span<const std::byte>>> residuals(exchanges_.size());
  std::vector<std::uint64_t> results = position_.by_exchange;
  for (const std::span<const std::byte> bytes : saved) {
    sync::Reader from(bytes);
    if (!stored::version_of(from.get(), kSavedJob, 1, "load: the state"))
      throw Error(Code::InvalidArgument, "load: these bytes are not of an elastic job's save()");
    for (std::size_t e = 0; e < exchanges_.size(); ++e) {
      results[e] = from.get_number();
      if (const auto part = from.get(); !part.empty()) residuals[e].push_back(part);
    }
    if (!from.at_end())
      throw Error(Code::InvalidArgument, "load: these bytes are of a job with more exchanges");
  }
  if (!has_started_) {
    position_.by_exchange = std::move(results);
    return;
  }
  bool fits = true;
  for (std::size_t e = 0; e < exchanges_.size(); ++e) fits &= exchanges_[e].load(residuals[e]);
  if (of_this_rank && fits) return;
  or_close([&] {
    if (!of_this_rank) {  // so nobody is torn out of the call before
      attempt_together([this] {
        require_whole();
        crew_.await(crew_.communicator().barrier());
      });
    }
    give_up_epoch();  // the next one gives all ranks the same common state of their compressors
  });
}

std::vector<std::vector<std::byte>> Member::gather(std::span<const std::byte> own) {
  require_usable();
  return or_close([&] {
    gathered_.assign(1, {own.begin(), own.end()});
    bool goes_on = false;
    const bool has_worked = attempt_together([&] {
      require_whole();
      start_roll_call({.role = Role::Gathers});
      goes_on = end_roll_call();
    });
    if (!goes_on) give_up_epoch();
    if (!has_worked) gathered_.resize(1);
    return std::exchange(gathered_, {});
  });
}

/// Among those who gather. This rank's own bytes stay the first.
void Member::pass_gathered() {
  Communicator& all = crew_.communicator();
  const std::uint64_t own = gathered_.front().size();
  std::vector<std::uint64_t> sizes(answers_.size(), own);
  std::vector<int> peers;
  for (int rank = 0; rank < all.size(); ++rank) {
    if (rank != all.rank() && answers_[static_cast<std::size_t>(rank)].role == Role::Gathers)
      peers.push_back(rank);
  }
  std::vector<Message> messages;
  for (std::size_t i = 0; i < peers.size(); ++i) {
    messages.push_back({&sizes.back(), 1, DType::UInt64, peers[i], true});
    messages.push_back({&sizes[i], 1, DType::UInt64, peers[i], false});
  }
  if (!messages.empty()) crew_.await(all.send_receive(messages));
  messages.clear();
  gathered_.resize(1 + peers.size());
  for (std::size_t i = 0; i < peers.size(); ++i) {
    std::vector<std::byte>& theirs = gathered_[1 + i];
    theirs.resize(sizes[i]);
    if (own > 0) messages.push_back({gathered_.front().data(), own, DType::UInt8, peers[i], true});
    if (sizes[i] > 0) messages.push_back({theirs.data(), sizes[i], DType::UInt8, peers[i], false});
  }
  if (!messages.empty()) crew_.await(all.send_receive(messages));
}

}  // namespace tersum::elastic
