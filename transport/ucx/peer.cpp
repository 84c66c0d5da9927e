// Endpoints: opened when needed, given up when they fail, closed in the end.
#include <algorithm>
#include <utility>

#include "transport/ucx/ucx_transport_impl.hpp"

namespace tersum::transport {

namespace {

/// How long close() waits, after its deadline, for UCX to let go of what was ended by force.
constexpr std::chrono::milliseconds kForceGrace{300};
/// How long UCX may take to end what was under way with a peer that was given up. Over shared
/// memory it sometimes never does (a queue that the dead peer would have to empty).
constexpr std::chrono::milliseconds kStuckGrace{200};
/// Bound of the work on what a dead process has left, should other peers never pause.
constexpr int kLastRounds = 1000;

}  // namespace

/// UCX tells of a peer's death only through an endpoint, so whoever expects something from a peer
/// needs one, even if it never sends.
void UcxTransport::expect(int rank) {
  Peer& from = peer(rank);
  if (from.endpoint != nullptr || closing() || std::exchange(from.endpoint_wanted, true)) return;
  to_open_.push_back(&from);
}

bool UcxTransport::open_wanted() {
  if (to_open_.empty()) return false;
  for (Peer* peer : std::exchange(to_open_, {})) {
    peer->endpoint_wanted = false;
    if (peer->alive && peer->endpoint == nullptr) open_endpoint(*peer);
  }
  return true;
}

bool UcxTransport::open_endpoint(Peer& peer) {
  if (!has_spare_descriptors()) {
    break_peer(peer, "rank " + std::to_string(rank()) +
                         " has no file descriptors left to connect to it; raise its limit (ulimit "
                         "-n)");
    return false;
  }
  ucp_ep_params_t params{};
  params.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE |
                      UCP_EP_PARAM_FIELD_ERR_HANDLER;
  params.address = reinterpret_cast<const ucp_address_t*>(peer.address.data());
  params.err_mode = UCP_ERR_HANDLING_MODE_PEER;
  params.err_handler.cb = &UcxTransport::on_error;
  params.err_handler.arg = &peer;
  if (!peer.watched && peer.same_host) processes_.add(peer.rank, peer.process);
  peer.watched = true;
  const ucs_status_t status = ucp_ep_create(context_.worker(), &params, &peer.endpoint);
  if (status == UCS_OK) {
    if (peer.readable) send(peer, WireHeader::Kind::Reader, {}, {}, nullptr);
    return true;
  }
  peer.endpoint = nullptr;
  break_peer(peer,
             "rank " + std::to_string(rank()) + " cannot connect to it over " + transports_ + ": " +
                 describe(status) +
                 (status == UCS_ERR_UNREACHABLE ? "; has it died, or is the way to it blocked?"
                                                : likely_shortage()));
  return false;
}

void UcxTransport::on_error(void* arg, ucp_ep_h /*endpoint*/, ucs_status_t status) {
  auto& peer = *static_cast<Peer*>(arg);
  peer.owner->break_peer(peer, status);
}

/// UCX cannot say whose fault it is: this rank may be short of memory. So the others hear where it
/// was noticed.
void UcxTransport::break_peer(Peer& peer, ucs_status_t status) {
  break_peer(peer, describe(status) + " on rank " + std::to_string(rank()));
}

/// Breaks with peers whose processes are gone, after all that they have sent was taken. True if
/// there are any. They come before those that have broken off, which may have done so because of
/// them.
bool UcxTransport::look_at_processes() {
  calls_since_look_ = 0;
  const std::vector<int> ended = processes_.ended();
  if (ended.empty()) return false;
  for (int i = 0; i < kLastRounds && progress_worker(); ++i) {
  }
  const auto others = std::exchange(broken_, {});
  for (const int rank : ended) {
    processes_.remove(rank);
    break_peer(peer(rank), "its process has ended");
  }
  broken_.insert(broken_.end(), others.begin(), others.end());
  return true;
}

/// What UCX has in hand ends when the endpoint is closed.
void UcxTransport::part(int rank, const Status& cause, bool tell) {
  Peer& from = peer(rank);
  end_readings_and_offers(rank, cause);
  processes_.remove(rank);
  for (const auto& [sequence, arrival] : from.early) release(*arrival);
  from.early.clear();
  from.given_up = Clock::now();
  given_up_.push_back(&from);
  if (from.endpoint == nullptr) return;
  to_close_.push_back(&from);
  // Over shared memory the other side would not notice otherwise. It may fail to arrive; then that
  // side depends on the same news as this one.
  if (tell) send(from, WireHeader::Kind::Hangup, {}, {}, nullptr);
}

/// Ends the requests that UCX should have ended when it closed their endpoint, and has not. Their
/// flights stay until UCX calls back; nobody reads or writes their buffers any more.
bool UcxTransport::abandon_stuck() {
  if (given_up_.empty()) return false;
  const auto now = Clock::now();
  const auto due = std::partition(given_up_.begin(), given_up_.end(), [&](const Peer* peer) {
    return now - peer->given_up < kStuckGrace;
  });
  bool any = false;
  for (auto it = due; it != given_up_.end(); ++it) {
    for (Flight* flight : flights_) {
      if (flight->peer != (*it)->rank || flight->request == nullptr) continue;
      abandon(*flight, (*it)->cause);
      any = true;
    }
  }
  given_up_.erase(due, given_up_.end());
  return any;
}

void UcxTransport::abandon(Flight& flight, const Status& cause) {
  completions_.push(*std::exchange(flight.request, nullptr), cause, 0);
}

bool UcxTransport::busy() const {
  return !offers_.empty() || is_reading() ||
         std::ranges::any_of(flights_, [&](const Flight* flight) {
           return flight->request != nullptr || peer(flight->peer).alive;
         });
}

bool UcxTransport::close_endpoints() {
  if (to_close_.empty()) return false;
  for (Peer* peer : std::exchange(to_close_, {})) close_endpoint(*peer);
  return true;
}

void UcxTransport::close_endpoint(Peer& peer) {
  if (peer.endpoint == nullptr) return;
  ucp_request_param_t param{};
  param.op_attr_mask =
      UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_FLAGS;
  param.flags = UCP_EP_CLOSE_FLAG_FORCE;
  param.cb.send = &UcxTransport::on_closed;
  param.user_data = &peer;
  const ucs_status_ptr_t result = ucp_ep_close_nbx(peer.endpoint, &param);
  peer.endpoint = nullptr;
  if (UCS_PTR_IS_PTR(result)) ++peer.closes_in_flight;
}

void UcxTransport::on_closed(void* request, ucs_status_t /*status*/, void* user_data) {
  ucp_request_free(request);
  --static_cast<Peer*>(user_data)->closes_in_flight;
}

void UcxTransport::on_flushed(void* request, ucs_status_t /*status*/, void* user_data) {
  ucp_request_free(request);
  --static_cast<UcxTransport*>(user_data)->flushes_in_flight_;
}

/// Flushes all endpoints until the deadline, then closes them: those that have nothing left to say
/// in good order, the others by force.
void UcxTransport::say_goodbye(Clock::time_point until) {
  ucp_request_param_t param{};
  param.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA;
  param.cb.send = &UcxTransport::on_flushed;
  param.user_data = this;
  for (Peer& peer : all<Peer>()) {
    if (!peer.alive || peer.endpoint == nullptr) continue;
    send(peer, WireHeader::Kind::Goodbye, {}, {}, nullptr);
    if (UCS_PTR_IS_PTR(ucp_ep_flush_nbx(peer.endpoint, &param))) ++flushes_in_flight_;
  }
  wait(until, [&] { return flushes_in_flight_ == 0 && !busy(); });
  for (Peer& peer : all<Peer>()) close_endpoint(peer);
  wait(Clock::now() + kForceGrace, [&] {
    return !busy() && std::ranges::all_of(
                          all<Peer>(), [](const Peer& peer) { return peer.closes_in_flight == 0; });
  });
  for (Flight* flight : flights_) {
    if (flight->request != nullptr) abandon(*flight, {Code::Aborted, "the transport was closed"});
  }
}

}  // namespace tersum::transport
