// The class behind make_ucx_transport(). ucx_transport.cpp: the interface, sends and progress;
// receive.cpp: what arrives; peer.cpp: endpoints, failures, and the end.
#pragma once

#include <map>
#include <memory>
#include <string>
#include <unordered_map>
#include <vector>

#include "transport/base/basic_transport.hpp"
#include "transport/base/process_watch.hpp"
#include "transport/ucx/context.hpp"
#include "transport/ucx/message.hpp"
#include "transport/ucx/outbox.hpp"

namespace tersum::transport {

class UcxTransport final : public BasicTransport {
 public:
  explicit UcxTransport(const UcxOptions& options);
  ~UcxTransport() override;

  std::string_view name() const noexcept override { return "ucx"; }
  bool takes_device_memory() const noexcept override;
  std::vector<std::byte> address() const override;
  void* register_memory(const Buffer& memory) override { return context_.map(memory); }
  std::string route(int peer) override;
  std::byte* room_to_send(int peer, std::size_t bytes) override;
  int descriptor() const override { return processes_.descriptor(); }
  bool arm() override;

 private:
  struct Peer : BasicTransport::Peer {
    UcxTransport* owner = nullptr;
    ProcessIdentity process;
    bool same_host = false;
    bool readable = false;  ///< its memory, by this rank
    bool reads_us = false;  ///< it has said so
    bool is_read = false;   ///< by this rank: it has happened
    Slots outbox;
    bool watched = false;
    std::vector<std::byte> address;
    ucp_ep_h endpoint = nullptr;
    bool endpoint_wanted = false;
    std::uint64_t next_send = 0;
    std::uint64_t next_receive = 0;
    std::map<std::uint64_t, UcxArrival*> early;  // by sequence: they overtook an earlier message
    std::size_t closes_in_flight = 0;
    Clock::time_point given_up{};
  };
  /// A send or a receive that UCX is working on. Lives until UCX has called back.
  struct Flight : Operation {
    UcxTransport* owner = nullptr;
    int peer = -1;
    std::size_t bytes = 0;
    WireHeader header;
    bool listed = false;  // in flights_, as all that are waited for
    std::size_t position = 0;
    Offer offer;             // that its bytes are, or that it holds
    std::uint64_t held = 0;  // the offer's number while the buffer is there
  };
  /// A receive that takes its bytes from the sender's memory.
  struct Reading {
    Request* request;
    void* buffer;
    int peer;
    Offer offer;
    std::size_t done = 0;
    bool stopped = false;  // the sender has let go of them
  };
  class OfferedBytes;

  // ucx_transport.cpp
  Peers meet(int rank, const std::vector<std::vector<std::byte>>& addresses) override;
  Peer& peer(int rank) const { return static_cast<Peer&>(at(rank)); }
  void send(int to, const Envelope& envelope, ConstBuffer buffer, Request& request) override;
  /// What UCX has in hand runs on: a withdrawn send would leave a hole in the peer's sequence.
  void withdraw(Operation&, const Status&) override {}
  bool move_on() override;
  bool arm_worker();
  void send(Peer& peer, WireHeader::Kind kind, const Envelope& envelope, ConstBuffer buffer,
            Request* request, std::size_t answered_bytes = 0);
  Flight& take_off(Operation::Kind kind, int peer, std::size_t bytes, Request* request);
  static ucp_request_param_t flight_param(Flight& flight, MemoryType memory, void* registration);
  void follow(Flight& flight, ucs_status_ptr_t started);
  void land(Flight& flight, ucs_status_t status);
  bool progress_worker();
  static void on_sent(void* request, ucs_status_t status, void* user_data);
  static void on_received(void* request, ucs_status_t status, std::size_t length, void* user_data);

  // receive.cpp
  void listen();
  static ucs_status_t on_message(void* arg, const void* header, std::size_t header_length,
                                 void* data, std::size_t length, const ucp_am_recv_param_t* param);
  ucs_status_t accept(const WireHeader& header, const Payload& payload);
  bool deliver(Peer& peer, WireHeader::Kind kind, const Envelope& envelope, const Payload& payload,
               UcxArrival* held);
  void deliver_early(Peer& peer);
  bool hand_over(int peer, const Key& key, const Payload& payload, Buffer buffer, Request& request);
  UcxArrival& hold(int peer, WireHeader::Kind kind, const Envelope& envelope,
                   const Payload& payload);
  bool take(Arrival& kept, Buffer buffer, Request& request) override;
  void release(Arrival& kept) override;

  // peer_memory.cpp
  void offer(Peer& peer, const Envelope& envelope, ConstBuffer buffer, Request& request);
  void end_offer(const Peer& peer, std::uint64_t number);
  void thank(Peer& peer, const Offer& offer, Request* receive = nullptr);
  void take_offered(int peer, const Offer& offer, Buffer buffer, Request& request);
  bool read_on();
  bool can_go_on(const Reading& reading) const;
  bool is_reading() const;
  void end_readings_and_offers(int peer, const Status& cause);

  // peer.cpp
  void expect(int peer) override;
  bool open_endpoint(Peer& peer);
  bool open_wanted();
  using BasicTransport::break_peer;
  void break_peer(Peer& peer, ucs_status_t status);
  bool look_at_processes();
  void part(int peer, const Status& cause, bool tell) override;
  bool abandon_stuck();
  void abandon(Flight& flight, const Status& cause);
  bool busy() const override;
  bool close_endpoints();
  void close_endpoint(Peer& peer);
  static void on_error(void* arg, ucp_ep_h endpoint, ucs_status_t status);
  static void on_closed(void* request, ucs_status_t status, void* user_data);
  static void on_flushed(void* request, ucs_status_t status, void* user_data);
  void say_goodbye(Clock::time_point until) override;
  void shut() noexcept override { context_.destroy(); }

  std::string transports_;
  std::uint64_t host_;  ///< hash of its name
  UcxContext context_;
  ProcessWatch processes_;
  unsigned calls_since_look_ = 0;  // at processes_, of progress()
  Pool<UcxArrival> arrivals_;
  Pool<Flight> flight_pool_;
  std::vector<Flight*> flights_;                       // that UCX still owes us
  std::unordered_map<std::uint64_t, Flight*> offers_;  // by number
  Outbox outbox_;
  std::uint64_t last_offer_ = 0;
  std::vector<Reading> readings_;
  std::vector<Peer*> to_open_;   // their endpoints are wanted
  std::vector<Peer*> to_close_;  // their endpoints are to be closed by force
  std::vector<Peer*> given_up_;  // for abandon_stuck()
  std::size_t flushes_in_flight_ = 0;
  bool no_room_ = false;  // arm_worker() was refused, and nothing has happened since
  Clock::time_point no_room_since_{};
};

}  // namespace tersum::transport
