#include "transport/ucx/peer_memory.hpp"

#include <sys/uio.h>

#include <algorithm>
#include <cstring>
#include <random>

#include "transport/base/copy.hpp"
#include "transport/ucx/ptracer.hpp"
#include "transport/ucx/ucx_transport_impl.hpp"

namespace tersum::transport {

namespace {

/// How much is read before other messages get their turn.
constexpr std::size_t kReadBytes = 256 * 1024;

iovec remote(std::uint64_t address, std::size_t bytes) {
  return {reinterpret_cast<void*>(address), bytes};
}

/// Reads one part after the other.
template <std::size_t kParts>
bool read_parts(const ProcessIdentity& process, const iovec (&from)[kParts],
                const iovec (&to)[kParts]) {
  std::size_t bytes = 0;
  for (const iovec& part : to) bytes += part.iov_len;
  const ssize_t got =
      ::process_vm_readv(static_cast<pid_t>(process.pid), to, kParts, from, kParts, 0);
  return got >= 0 && static_cast<std::size_t>(got) == bytes;
}

}  // namespace

MemoryProof open_memory() {
  static const std::uint64_t value = [] {
    std::random_device random;
    return std::uint64_t{random()} << 32 | random();
  }();
  admit_the_job();
  return {reinterpret_cast<std::uint64_t>(&value), value};
}

bool can_read(const ProcessIdentity& process, const MemoryProof& proof) {
  std::uint64_t value = 0;
  return process.host == this_process().host &&
         read_parts(process, {remote(proof.address, sizeof(value))}, {{&value, sizeof(value)}}) &&
         value == proof.value;
}

bool read_offered(const ProcessIdentity& process, const Offer& offer, std::size_t first,
                  std::span<std::byte> to) {
  std::uint64_t holds = 0;  // read last, so that the bytes were there before
  return read_parts(process,
                    {remote(offer.address + first, to.size()), remote(offer.holds, sizeof(holds))},
                    {{to.data(), to.size()}, {&holds, sizeof(holds)}}) &&
         holds == offer.number;
}

// ---- how the transport uses it ----

void UcxTransport::offer(Peer& peer, const Envelope& envelope, ConstBuffer buffer,
                         Request& request) {
  Flight& flight = take_off(Operation::Kind::Send, peer.rank, buffer.bytes, &request);
  flight.held = ++last_offer_;
  flight.offer = {
      reinterpret_cast<std::uint64_t>(buffer.data), buffer.bytes, flight.held,
      reinterpret_cast<std::uint64_t>(&flight.held),
      outbox_.put(envelope.key, {static_cast<const std::byte*>(buffer.data), buffer.bytes})};
  offers_.emplace(flight.held, &flight);
  RequestAccess::data(request) = static_cast<Operation*>(&flight);
  send(peer, WireHeader::Kind::Offer, envelope,
       {&flight.offer, sizeof(flight.offer), MemoryType::Host, nullptr}, nullptr);
}

/// The receiver has the bytes, or does not want them.
void UcxTransport::end_offer(const Peer& peer, std::uint64_t number) {
  const auto it = offers_.find(number);
  if (it == offers_.end() || it->second->peer != peer.rank) return;
  Flight& flight = *it->second;
  offers_.erase(it);
  outbox_.release(flight.offer.slot);
  flight.held = 0;
  completions_.push(*flight.request, Status::ok(), flight.bytes);
  flight_pool_.give(flight);
}

/// The `receive` that has read the offer ends when this answer is in the peer's queue.
void UcxTransport::thank(Peer& peer, const Offer& offer, Request* receive) {
  if (!peer.alive || peer.broken || peer.endpoint == nullptr) {
    if (receive != nullptr) completions_.push(*receive, Status::ok(), offer.bytes);
    return;
  }
  Envelope envelope;
  envelope.key.operation = offer.number;
  send(peer, WireHeader::Kind::Taken, envelope, {}, receive, offer.bytes);
}

class UcxTransport::OfferedBytes final : public RemoteBytes {
 public:
  OfferedBytes(UcxTransport& owner, Peer& peer, const Offer& offer)
      : owner_(owner), peer_(peer), offer_(offer) {}
  ~OfferedBytes() override { owner_.thank(peer_, offer_); }

  const std::byte* read(std::size_t first, std::span<std::byte> room) const override {
    if (const std::byte* copy = peer_.outbox.find(offer_.slot, offer_.bytes)) return copy + first;
    if (!read_offered(peer_.process, offer_, first, room))
      throw Error(peer_lost(peer_.rank, "what it has sent cannot be read in its memory any more"));
    return room.data();
  }

 private:
  UcxTransport& owner_;
  Peer& peer_;
  const Offer offer_;
};

void UcxTransport::take_offered(int rank, const Offer& offer, Buffer buffer, Request& request) {
  RequestAccess::data(request) = nullptr;  // it cannot be cancelled any more
  if (!request.may_stay_remote) return readings_.push_back({&request, buffer.data, rank, offer});
  Peer& from = peer(rank);
  from.is_read = true;
  request.remote = std::make_unique<OfferedBytes>(*this, from, offer);
  completions_.push(request, Status::ok(), offer.bytes);
}

/// One piece of the message that has the fewest left: so each is there as soon as can be.
bool UcxTransport::read_on() {
  Reading* next = nullptr;
  const auto left = [](const Reading& reading) { return reading.offer.bytes - reading.done; };
  for (Reading& reading : readings_)
    if (can_go_on(reading) && (next == nullptr || left(reading) < left(*next))) next = &reading;
  if (next == nullptr) return false;
  Peer& from = peer(next->peer);
  const std::size_t bytes = std::min(kReadBytes, left(*next));
  auto* const to = static_cast<std::byte*>(next->buffer) + next->done;
  if (const std::byte* copy = from.outbox.find(next->offer.slot, next->offer.bytes))
    copy_cold(copy + next->done, to, bytes);
  else
    next->stopped = !read_offered(from.process, next->offer, next->done, {to, bytes});
  if (next->stopped) return true;
  from.is_read = true;
  next->done += bytes;
  if (left(*next) > 0) return true;
  const Reading done = *next;
  readings_.erase(readings_.begin() + (next - readings_.data()));
  thank(from, done.offer, done.request);
  return true;
}

/// Otherwise its end will come with the peer's.
bool UcxTransport::can_go_on(const Reading& reading) const {
  return !reading.stopped && !peer(reading.peer).broken;
}

bool UcxTransport::is_reading() const {
  return std::ranges::any_of(readings_, [&](const Reading& reading) { return can_go_on(reading); });
}

void UcxTransport::end_readings_and_offers(int peer, const Status& cause) {
  std::erase_if(readings_, [&](const Reading& reading) {
    if (reading.peer != peer) return false;
    completions_.push(*reading.request, cause, 0);
    return true;
  });
  std::erase_if(offers_, [&](const auto& entry) {
    Flight& flight = *entry.second;
    if (flight.peer != peer) return false;
    flight.held = 0;
    outbox_.abandon();
    completions_.push(*flight.request, cause, 0);
    flight_pool_.give(flight);
    return true;
  });
}

}  // namespace tersum::transport
