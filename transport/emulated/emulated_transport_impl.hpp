// The class behind make_emulated_transport(). emulated_transport.cpp: the interface, progress and the
// end; send.cpp: the link out of this rank; receive.cpp: the link into it.
//
// Every message knows when it was sent. From that, and from what was on the links before it, its
// receiver works out when it would have come in, and holds it back until then. A process that runs
// late loses nothing, as its links' clocks have gone on.
#pragma once

#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "transport/base/basic_transport.hpp"
#include "transport/base/descriptor.hpp"
#include "transport/base/hmac.hpp"
#include "transport/emulated/emulated_transport.hpp"

namespace tersum::transport {

class EmulatedTransport final : public BasicTransport, private Listener {
 public:
  EmulatedTransport(std::unique_ptr<Transport> carrier, const EmulatedLink& link);
  ~EmulatedTransport() override { close(std::chrono::milliseconds(0)); }

  std::string_view name() const noexcept override { return "emulated"; }
  std::vector<std::byte> address() const override {
    return control::joined({control::view_of(kMagic), carrier_->address()});
  }
  void* register_memory(const Buffer& memory) override { return carrier_->register_memory(memory); }
  std::string route(int peer) override;
  LinkSpeed speed(int peer) override;
  int descriptor() const override { return epoll_.get(); }
  bool arm() override;

 private:
  using Time = Clock::time_point;

  static constexpr std::uint32_t kMagic = 0x4d455354;  // "TSEM"
  /// Messages of at most so many bytes travel whole; larger ones are offered first, and then travel
  /// in pieces of that size, so that others get through between them.
  static constexpr std::size_t kPiece = 64 << 10;
  /// So much of a large message goes in a row before another one to the same peer, as on sockets.
  static constexpr std::size_t kRow = 4 * kPiece;
  /// So much of a large message may be under way: what the queues of a network hold.
  static constexpr std::chrono::milliseconds kQueue{20};
  /// The carrier is given a message so long before its time. So a link does not stand still when its
  /// rank runs late: in a real one the buffers of sockets see to that.
  static constexpr std::chrono::milliseconds kAhead{4};
  /// No message takes longer within a machine, unless a process was stopped.
  static constexpr std::chrono::seconds kLongest{1};
  /// All that is said goes under one key, so the carrier keeps its order.
  static constexpr Key kSaid{};
  static constexpr Key kNever{.communicator = 1};

  enum class Kind : std::uint64_t {
    Message,   ///< an envelope, and the bytes
    Offer,     ///< the envelope of a large message
    Piece,     ///< its next bytes
    Ask,       ///< its receiver has room for so many bytes of it
    Release,   ///< the receiver wants no more of it
    Withdraw,  ///< the sender does not send the rest
    Failed,    ///< never said: the carrier has lost the peer
    Left,      ///< never said: the peer has closed
  };
  /// A message on its way out, or a large one on its way in.
  struct Transfer : Operation {
    int peer = -1;
    std::uint64_t number = 0;
    Envelope envelope;
    Buffer buffer;
    std::size_t bytes = 0;
    std::size_t moved = 0;    ///< so many bytes the carrier was given, or has brought
    std::size_t arrived = 0;  ///< in: so many of them have come through the emulated network
    std::size_t allowed = 0;  ///< the receiver has asked for so many
    bool offered = false;
    bool waits = false;         ///< for its turn on the link
    int touched = 0;            ///< so many of the carrier's requests use the buffer
    std::optional<Status> end;  ///< it is over, and completes when nobody touches the buffer
  };
  /// One message of the carrier.
  struct Frame : Request {
    EmulatedTransport* owner = nullptr;
    Kind kind = Kind::Message;
    std::uint64_t number = 0;
    std::uint64_t bytes = 0;         ///< of the message, of the piece, or asked for
    std::vector<std::byte> content;  ///< of Message and Offer
    Transfer* transfer = nullptr;    ///< whose bytes it moves
    bool comes = false;
    bool here = false;
    Status status;
    Time due;  ///< when it has come through the emulated network

    void on_complete(const Status& how, std::size_t /*bytes*/) override {
      owner->carried(*this, how);
    }
  };
  struct Kept : Arrival {
    std::uint64_t number = 0;
    std::vector<std::byte> content;
  };
  struct Watch : Request {
    void on_complete(const Status& /*how*/, std::size_t /*bytes*/) override {}
  };
  struct Peer : BasicTransport::Peer {
    std::unordered_map<std::uint64_t, Transfer*> going;
    std::unordered_map<std::uint64_t, Transfer*> coming;
    std::uint64_t next = 0;
    std::deque<Frame*> line;  ///< what has come, and waits for its time
    bool watched = false;
    Watch watch;
  };
  struct Turn {
    Transfer* transfer = nullptr;
    Time since;
  };

  // What BasicTransport asks for.
  Peers meet(int rank, const std::vector<std::vector<std::byte>>& addresses) override;
  void send(int peer, const Envelope& envelope, ConstBuffer buffer, Request& request) override;
  void expect(int peer) override;
  bool take(Arrival& kept, Buffer buffer, Request& request) override;
  void release(Arrival& kept) override;
  void withdraw(Operation& operation, const Status& cause) override;
  void part(int peer, const Status& cause, bool tell) override;
  bool move_on() override;
  bool busy() const override;
  void say_goodbye(Time until) override;

  // What the carrier tells.
  Verdict on_arrival(int peer, const Envelope& envelope, std::size_t bytes) override;
  void on_peer_failure(int peer, const Status& status) override {
    line_up(this->peer(peer), Kind::Failed, link_.delay).status = status;
  }
  void on_peer_left(int peer) override { line_up(this->peer(peer), Kind::Left, link_.delay); }
  void carried(Frame& frame, const Status& status);

  Peer& peer(int rank) const { return static_cast<Peer&>(at(rank)); }
  Time now() const { return moment_ ? *moment_ : Clock::now(); }

  // The way out.
  void say(int peer, Kind kind, std::uint64_t number, std::uint64_t bytes = 0,
           Transfer* message = nullptr);
  void queue(Transfer& transfer);
  bool speak();
  Transfer& take_turn(Time begin);
  std::size_t say_next(Transfer& transfer);

  // The way in.
  Frame& line_up(Peer& from, Kind kind, std::chrono::nanoseconds after);
  Time time_of_arrival(std::uint64_t sent, std::size_t bytes);
  Peer* first_in_line() const;
  bool hear();
  void handle(Peer& from, Frame& frame);
  void arrive(Peer& from, Frame& frame);
  void ask(Peer& from, std::uint64_t number, const Envelope& envelope, std::size_t bytes,
           Buffer buffer, Request& request);
  void ask_for_more(Transfer& incoming);
  void forget_offer(Peer& from, std::uint64_t number);

  void end(Transfer& transfer, const Status& status);
  void settle(Transfer& transfer);

  const EmulatedLink link_;
  const std::size_t window_;
  Descriptor epoll_;
  Descriptor timer_;
  Time timer_at_ = Time::max();
  std::optional<Time> moment_;  ///< when what happens right now should have happened
  std::deque<Turn> turns_;      ///< on the link out of this rank
  int served_ = 0;              ///< the peer that had the last turn
  Time out_free_{};             ///< when the link out has carried all that was said
  Time in_free_{};              ///< when the link in has carried all that has come
  Pool<Transfer> transfers_;
  Pool<Frame> frames_;
  Pool<Kept> kept_;
  std::unique_ptr<Transport> carrier_;
};

}  // namespace tersum::transport
