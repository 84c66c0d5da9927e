#include "transport/ucx/ucx_transport.hpp"

#include <algorithm>
#include <cstring>
#include <memory>
#include <set>
#include <string_view>
#include <utility>

#include "transport/base/hmac.hpp"
#include "transport/ucx/reach.hpp"
#include "transport/ucx/ucx_transport_impl.hpp"

namespace tersum::transport {

namespace {

/// In front of the UCX addresses that ranks exchange: first the one for ranks of the same host,
/// then the one for others. Behind them stands a text: what has chosen the rank's transports, and,
/// in a line of their own, their names.
struct AddressHeader {
  std::uint32_t magic = 0x58435554;  // "TUCX"
  std::uint16_t version = 6;
  std::uint16_t local_bytes = 0;
  std::uint64_t host = 0;  ///< hash of its name
  std::uint64_t text_bytes = 0;
  ProcessIdentity process;
  MemoryProof memory;
  OutboxAddress outbox;
};

AddressHeader read_header(int rank, const std::vector<std::byte>& address) {
  AddressHeader header;
  const AddressHeader expected;
  if (address.size() > sizeof(header)) std::memcpy(&header, address.data(), sizeof(header));
  if (address.size() <= sizeof(header) + header.local_bytes ||
      address.size() - sizeof(header) - header.local_bytes < header.text_bytes ||
      header.magic != expected.magic || header.version != expected.version) {
    refuse_address(rank, address);
  }
  return header;
}

/// After so many calls of progress() peers' processes are looked at, which takes a system call.
constexpr unsigned kCallsPerLook = 1000;

/// A wait for room in a peer's queue is polled this long, then looked at every now and then, for an
/// eighth of the time that it has taken so far, up to a limit.
constexpr std::chrono::microseconds kPollRoom{200};
constexpr std::chrono::microseconds kLongestNap{50'000};

/// Messages from this size on are read by their receivers, where the system allows it.
constexpr std::size_t kOfferedBytes = 32 * 1024;

/// How often one progress() asks UCX again while it has something to do: enough for a burst of
/// small messages, not so much that other work of the thread starves.
constexpr int kProgressRounds = 16;

}  // namespace

std::unique_ptr<Transport> make_ucx_transport(const UcxOptions& options) {
  return std::make_unique<UcxTransport>(options);
}

UcxTransport::UcxTransport(const UcxOptions& options)
    : transports_(options.transports),
      host_(control::hash_of(options.host)),
      context_(options),
      processes_(context_.descriptor()) {
  listen();
}

UcxTransport::~UcxTransport() {
  close(std::chrono::milliseconds(0));
}

bool UcxTransport::takes_device_memory() const noexcept {
  return context_.device_memory();
}

std::vector<std::byte> UcxTransport::address() const {
  const std::vector<std::byte> local = context_.address(UcxContext::Reach::Anywhere),
                               network = context_.address(UcxContext::Reach::OverNetworks);
  AddressHeader header;
  header.host = host_;
  header.process = this_process();
  header.memory = open_memory();
  header.outbox = outbox_.address();
  header.local_bytes = static_cast<std::uint16_t>(local.size());
  std::set<std::string> names;  // without their devices
  for (const std::string& resource : context_.resources()) {
    names.insert(resource.substr(0, resource.find('/')));
  }
  std::string text = context_.choice() + "\n";
  for (const std::string& name : names) text += name + " ";
  header.text_bytes = text.size();
  return control::joined({control::view_of(header), local, network, control::as_bytes(text)});
}

BasicTransport::Peers UcxTransport::meet(int /*rank*/,
                                         const std::vector<std::vector<std::byte>>& addresses) {
  Peers peers;
  std::vector<UcxReach> reach;
  for (const auto& address : addresses) {
    auto peer = std::make_unique<Peer>();
    peer->owner = this;
    if (address.empty()) {  // others carry its messages
      peers.push_back(std::move(peer));
      continue;
    }
    const AddressHeader header = read_header(static_cast<int>(peers.size()), address);
    peer->process = header.process;
    peer->same_host = header.host == host_;
    peer->readable =
        peer->same_host && !context_.device_memory() && can_read(header.process, header.memory);
    if (peer->readable) peer->outbox = Slots::of(header.process.pid, header.outbox);
    const auto local = address.begin() + sizeof(AddressHeader);
    const auto network = local + header.local_bytes;
    const auto text = address.end() - static_cast<std::ptrdiff_t>(header.text_bytes);
    peer->address.assign(peer->same_host ? local : network, peer->same_host ? network : text);
    peers.push_back(std::move(peer));
    const std::string words(reinterpret_cast<const char*>(std::to_address(text)),
                            header.text_bytes);
    const std::size_t names = std::min(words.find('\n'), words.size());
    reach.push_back({header.host, words.substr(0, names), words.substr(names)});
  }
  check_reach(reach);
  return peers;
}

std::string UcxTransport::route(int rank) {
  const Peer& to = peer(rank);
  if (to.endpoint == nullptr) return {};
  return lanes_of(to.endpoint) + (to.is_read ? " process_vm_readv" : "");
}

std::byte* UcxTransport::room_to_send(int rank, std::size_t bytes) {
  return peer(rank).reads_us && bytes >= kOfferedBytes ? outbox_.next_room(bytes) : nullptr;
}

void UcxTransport::send(int rank, const Envelope& envelope, ConstBuffer buffer, Request& request) {
  Peer& to = peer(rank);
  if (to.reads_us && buffer.bytes >= kOfferedBytes && buffer.memory == MemoryType::Host)
    return offer(to, envelope, buffer, request);
  send(to, WireHeader::Kind::Data, envelope, buffer, &request);
}

/// `answered_bytes`: what `request` has received, if it is a receive that ends with this answer.
void UcxTransport::send(Peer& peer, WireHeader::Kind kind, const Envelope& envelope,
                        ConstBuffer buffer, Request* request, std::size_t answered_bytes) {
  Flight& flight =
      take_off(Operation::Kind::Send, peer.rank, buffer.bytes + answered_bytes, request);
  if (peer.endpoint == nullptr && !open_endpoint(peer)) {
    return land(flight, UCS_ERR_UNREACHABLE);
  }
  flight.header = {.kind = kind,
                   .source = static_cast<std::uint32_t>(rank()),
                   .sequence = peer.next_send,
                   .envelope = envelope};
  if (kind == WireHeader::Kind::Offer) {
    std::memcpy(&flight.offer, buffer.data, sizeof(flight.offer));
    buffer.data = &flight.offer;
  }
  ucp_request_param_t param = flight_param(flight, buffer.memory, buffer.registration);
  param.cb.send = &UcxTransport::on_sent;
  const ucs_status_ptr_t result =
      ucp_am_send_nbx(peer.endpoint, kMessageId, &flight.header, sizeof(flight.header), buffer.data,
                      buffer.bytes, &param);
  if (!UCS_PTR_IS_ERR(result)) ++peer.next_send;
  follow(flight, result);
}

ucp_request_param_t UcxTransport::flight_param(Flight& flight, MemoryType memory,
                                               void* registration) {
  ucp_request_param_t param{};
  param.op_attr_mask =
      UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_MEMORY_TYPE;
  param.user_data = &flight;
  param.memory_type = memory == MemoryType::Cuda ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST;
  if (registration != nullptr) {
    param.op_attr_mask |= UCP_OP_ATTR_FIELD_MEMH;
    param.memh = static_cast<ucp_mem_h>(registration);
  }
  return param;
}

UcxTransport::Flight& UcxTransport::take_off(Operation::Kind kind, int peer, std::size_t bytes,
                                             Request* request) {
  Flight& flight = flight_pool_.take();
  flight.kind = kind;
  flight.request = request;
  flight.owner = this;
  flight.peer = peer;
  flight.bytes = bytes;
  flight.listed = false;
  return flight;
}

/// `started`: what UCX has answered. It calls back only if it has not finished at once.
void UcxTransport::follow(Flight& flight, ucs_status_ptr_t started) {
  if (!UCS_PTR_IS_PTR(started)) return land(flight, UCS_PTR_STATUS(started));
  flight.listed = true;
  flight.position = flights_.size();
  flights_.push_back(&flight);
  if (flight.request != nullptr) {
    RequestAccess::data(*flight.request) = static_cast<Operation*>(&flight);
  }
}

void UcxTransport::land(Flight& flight, ucs_status_t status) {
  if (flight.listed) {
    flights_[flight.position] = flights_.back();
    flights_[flight.position]->position = flight.position;
    flights_.pop_back();
  }
  Peer& peer = this->peer(flight.peer);
  if (status != UCS_OK && !closing()) break_peer(peer, status);
  if (flight.request != nullptr) {
    // After disconnect() even what UCX still finishes ends with its cause: whether the other side
    // made use of it is anybody's guess.
    if (status == UCS_OK && (peer.alive || peer.left)) {
      completions_.push(*flight.request, Status::ok(), flight.bytes);
    } else if (!peer.alive || peer.broken) {
      completions_.push(*flight.request, peer.cause, 0);
    } else {
      completions_.push(*flight.request, {Code::Aborted, "the transport was closed"}, 0);
    }
  }
  flight_pool_.give(flight);
}

void UcxTransport::on_sent(void* request, ucs_status_t status, void* user_data) {
  ucp_request_free(request);
  auto& flight = *static_cast<Flight*>(user_data);
  flight.owner->land(flight, status);
}

void UcxTransport::on_received(void* request, ucs_status_t status, std::size_t /*length*/,
                               void* user_data) {
  on_sent(request, status, user_data);
}

bool UcxTransport::move_on() {
  bool any = progress_worker();
  any |= progress_self();
  any |= read_on();
  if (++calls_since_look_ >= kCallsPerLook || !broken_.empty()) any |= look_at_processes();
  any |= bury_broken();
  any |= open_wanted();
  any |= close_endpoints();
  any |= abandon_stuck();
  if (any || !completions_.empty()) no_room_ = false;
  return any;
}

bool UcxTransport::progress_worker() {
  int rounds = 0;
  while (rounds < kProgressRounds && ucp_worker_progress(context_.worker()) != 0) ++rounds;
  return rounds > 0;
}

bool UcxTransport::arm() {
  if (!settled() || is_reading() || !to_open_.empty() || !to_close_.empty()) return false;
  if (!processes_.ended().empty()) {
    calls_since_look_ = kCallsPerLook;  // the next progress() sees to it
    return false;
  }
  return arm_worker();
}

/// Shared memory has no news of room in a peer's queue: UCX wants to be polled until there is some.
/// A peer that hangs makes none for long, and one that has died never will, so naps take turns with
/// looks. Other messages wait for the end of a nap, too.
bool UcxTransport::arm_worker() {
  processes_.look_away({});
  if (ucp_worker_arm(context_.worker()) == UCS_OK) {
    no_room_ = false;
    return true;
  }
  const auto now = Clock::now();
  if (!no_room_) no_room_since_ = now;
  no_room_ = true;
  const auto waited = std::chrono::duration_cast<std::chrono::microseconds>(now - no_room_since_);
  if (waited < kPollRoom) return false;
  processes_.look_away(std::min(waited / 8, kLongestNap));
  return true;
}

}  // namespace tersum::transport
