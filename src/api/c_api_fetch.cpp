// C interface: rank 0 fetches the other ranks' state.
#include <algorithm>
#include <optional>

#include "src/api/c_api.hpp"
#include "src/fetch/residuals.hpp"

struct tersum_fetcher {
  std::shared_ptr<tersum::fetch::Fetcher> fetcher;
};
struct tersum_reply {
  std::optional<tersum::fetch::Bytes> bytes = {};
  std::string reason = "its reader has given no answer";
};

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose

std::chrono::milliseconds tersum::c_api::fetch_time(int64_t milliseconds) {
  constexpr std::chrono::milliseconds kYear = std::chrono::hours(24 * 365);
  if (milliseconds < 0) throw tersum::Error(tersum::Code::InvalidArgument, "a time is negative");
  return std::min(std::chrono::milliseconds(milliseconds), kYear);
}

namespace {

tersum::fetch::Deadlines deadlines_of(const tersum_fetch_deadlines_t* given) {
  tersum::fetch::Deadlines deadlines;
  if (given == nullptr) return deadlines;
  if (given->silence_ms != 0) deadlines.silence = fetch_time(given->silence_ms);
  deadlines.total = fetch_time(given->total_ms);
  return deadlines;
}

std::span<const std::byte> state_at(const void* data, size_t bytes) {
  const auto* const first = static_cast<const std::byte*>(data);
  if (bytes > 0) required(first, "data");
  return {first, bytes};
}

}  // namespace

int tersum_states_describe(const tersum_states_t* states, size_t* count, const char** missing) {
  return guarded([&] {
    const auto& own = required(states, "states").states;
    auto& text = required(missing, "missing");
    required(count, "count") = own.saved.size();
    text = own.missing.c_str();
  });
}

int tersum_states_get(const tersum_states_t* states, size_t index, const void** data,
                      size_t* bytes) {
  return guarded([&] {
    const auto& saved = required(states, "states").states.saved;
    auto& first = required(data, "data");
    if (index >= saved.size())
      throw tersum::Error(tersum::Code::InvalidArgument, "there is no state with this index");
    required(bytes, "bytes") = saved[index].size();
    first = saved[index].data();
  });
}

int tersum_states_destroy(tersum_states_t* states) {
  delete states;
  return TERSUM_OK;
}

int tersum_exchange_offer_state(tersum_exchange_t* exchange) {
  return with(exchange, [](tersum::GradientExchange& gradients) { gradients.offer_state(); });
}

int tersum_exchange_fetch(tersum_exchange_t* exchange, int is_exact, double factor,
                          const tersum_fetch_deadlines_t* deadlines, tersum_states_t** states) {
  return with(exchange, [&](const tersum::GradientExchange& gradients) {
    auto& result = required(states, "states");
    const auto [silence, total] = deadlines_of(deadlines);
    result = new tersum_states{gradients.fetch({is_exact != 0, factor, silence, total})};
  });
}

int tersum_exchange_withdraw_state(tersum_exchange_t* exchange, int64_t linger_ms) {
  return with(exchange, [&](tersum::GradientExchange& gradients) {
    gradients.withdraw_state(fetch_time(linger_ms));
  });
}

int tersum_hand_out(tersum_comm_t* comm, const void* const* data, const size_t* bytes, size_t count,
                    int* holder, tersum_states_t** states) {
  return guarded([&] {
    auto& rank = required(holder, "holder");
    auto& result = required(states, "states");
    result = new tersum_states{
        tersum::hand_out(required(comm, "comm").communicator, views_of(data, bytes, count))};
    rank = result->states.holder;
  });
}

int tersum_reply_set(tersum_reply_t* reply, const void* data, size_t bytes) {
  return guarded([&] {
    const auto given = state_at(data, bytes);
    required(reply, "reply").bytes.emplace(given.begin(), given.end());
  });
}

int tersum_reply_refuse(tersum_reply_t* reply, const char* reason) {
  return guarded([&] { required(reply, "reply") = {.reason = &required(reason, "reason")}; });
}

int tersum_fetcher_create(tersum_comm_t* comm, tersum_read_state_t read, void* user,
                          tersum_fetcher_t** fetcher) {
  return guarded([&] {
    auto& result = required(fetcher, "fetcher");
    required(read, "read");
    const auto reader = [read, user](std::string_view question, const auto& /*is_wanted*/) {
      tersum_reply reply;
      read(user, tersum::LetterReader(question).number(), &reply);
      if (!reply.bytes) throw tersum::Error(tersum::Code::InvalidState, reply.reason);
      return std::move(*reply.bytes);
    };
    result = new tersum_fetcher{
        tersum::fetch::Fetcher::open(required(comm, "comm").communicator, reader)};
  });
}

int tersum_fetcher_ask(tersum_fetcher_t* fetcher, uint64_t question,
                       const tersum_fetch_deadlines_t* deadlines) {
  return guarded([&] {
    tersum::LetterWriter text;
    text.number(question);
    required(fetcher, "fetcher").fetcher->ask(text.take(), deadlines_of(deadlines));
  });
}

int tersum_fetcher_receive(tersum_fetcher_t* fetcher, int rank, tersum_states_t** states) {
  return guarded([&] {
    auto& result = required(states, "states");
    tersum::fetch::States answer;
    answer.saved.push_back(required(fetcher, "fetcher").fetcher->receive(rank));
    result = new tersum_states{std::move(answer)};
  });
}

int tersum_fetcher_has_ended(tersum_fetcher_t* fetcher, int* has_ended) {
  return guarded([&] {
    required(has_ended, "has_ended") = required(fetcher, "fetcher").fetcher->has_ended() ? 1 : 0;
  });
}

int tersum_fetcher_destroy(tersum_fetcher_t* fetcher) {
  if (fetcher != nullptr) fetcher->fetcher->close({});
  delete fetcher;
  return TERSUM_OK;
}

int tersum_fetch_finish(int64_t linger_ms) {
  return guarded([&] { tersum::finish_fetching(fetch_time(linger_ms)); });
}
