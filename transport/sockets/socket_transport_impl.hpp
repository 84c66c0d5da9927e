// The class behind make_socket_transport(). socket_transport.cpp: the interface and progress;
// dial.cpp: connections that it opens; connect.cpp: those that it accepts; send.cpp: what this rank says;
// receive.cpp: what it hears; spread.cpp: messages on several flows;
// peer.cpp: failures, and the end.
#pragma once

#include <deque>
#include <list>
#include <memory>
#include <optional>
#include <string>
#include <unordered_map>
#include <vector>

#include "transport/base/basic_transport.hpp"
#include "transport/base/descriptor.hpp"
#include "transport/base/fork.hpp"
#include "transport/sockets/encryption.hpp"
#include "transport/sockets/flow_balance.hpp"
#include "transport/sockets/flow_pool.hpp"
#include "transport/sockets/page_pipe.hpp"
#include "transport/sockets/send_queue.hpp"
#include "transport/sockets/socket_transport.hpp"
#include "transport/sockets/wire.hpp"

namespace tersum::transport {

class SocketTransport final : public BasicTransport {
 public:
  explicit SocketTransport(const SocketOptions& options, bool listens = true);
  ~SocketTransport() override;

  /// In place of connect().
  void connect_by(SocketPair sockets, Listener& listener);

  std::string_view name() const noexcept override { return "sockets"; }
  std::vector<std::byte> address() const override {
    return control::joined({control::view_of(own_)});
  }
  std::string route(int peer) override;
  LinkSpeed speed(int peer) override;
  int descriptor() const override { return epoll_.get(); }
  bool arm() override;

 private:
  /// One progress() reads and writes about so much with one peer.
  static constexpr std::size_t kBytesPerTurn = 1 << 20;

  using Kind = FrameHeader::Kind;
  struct Peer;

  /// A descriptor that epoll watches, and what it has said of it that was not looked into yet.
  struct Channel {
    Descriptor socket;
    std::optional<NotForChildren> not_for_children;  ///< while it is watched
    std::unique_ptr<Encryption> encryption;          ///< null: it says everything openly
    Peer* peer = nullptr;                            ///< whose connection it is; null: nobody's yet
    bool readable = false;
    bool writable = false;
    bool ending = false;
  };
  /// A message on its way out.
  struct Outgoing : Operation {
    int peer = -1;
    std::uint64_t number = 0;
    const std::byte* data = nullptr;
    std::size_t bytes = 0;
    std::size_t cut = 0;  ///< so many bytes have gone into pieces
    std::size_t position = 0;
    bool lent = false;
    std::size_t on_flows = 0;  ///< pieces that still need its bytes
    Status end;                ///< how it ends when it is released, or with the last of these
  };
  /// A large message that was asked for.
  struct Incoming : Operation {
    int peer = -1;
    Key key;
    Buffer buffer;  ///< of `request`; without one the bytes are thrown away
    std::size_t bytes = 0;
    std::size_t received = 0;
    bool lent = false;
    bool awaits_answer = false;  ///< it is whole, and in Peer::unanswered
    std::uint64_t number = 0;
  };
  /// A message that no receive has met: `whole`, or on offer.
  struct Kept : Arrival {
    std::uint64_t number = 0;
    std::vector<std::byte> copy;  ///< whole: its bytes
  };
  struct Frame {
    FrameHeader header;
    const std::byte* data = nullptr;  ///< the bytes that follow it
    Outgoing* of = nullptr;           ///< whose bytes they are
    std::size_t answers = 0;          ///< so many of Peer::unanswered end when it is written

    std::size_t length() const noexcept {
      return sizeof(header) + (of == nullptr ? 0 : header.bytes);
    }
  };
  /// What the rate limit allows one sender.
  struct Pace {
    std::size_t allowed = 0;  ///< bytes, from `allowed_at` on
    Clock::time_point allowed_at{};
    bool is_waiting = false;  ///< for that time
  };
  /// A piece that a flow has got, until it is both written and acknowledged.
  struct SentPiece {
    Outgoing* of = nullptr;  ///< null when its bytes are no longer needed
    std::size_t bytes = 0;
    Clock::time_point time{};
    bool is_lent = false;
  };
  struct Outflow {
    Flow* flow = nullptr;
    std::deque<SentPiece> pieces;
    std::size_t written = 0, acknowledged = 0;  ///< so many of the first pieces
  };
  /// A pushed message, from its first piece or its announcement until both it and all pieces are
  /// here.
  struct Pushed {
    std::vector<std::byte> bytes;
    std::size_t received = 0;
    bool is_announced = false;
    Kept* kept = nullptr;  ///< while it waits for a receive
  };
  /// What belongs to a peer with flows.
  struct Spread {
    Spread(std::size_t flows, std::size_t window, bool may_use_one)
        : balance(flows, window, may_use_one), out(flows), in(flows), unopened(flows) {}

    FlowBalance balance;
    std::vector<Outflow> out;
    std::vector<Flow*> in;
    std::size_t unopened;     ///< of `out`; nothing is spread before all are open
    std::size_t unended = 0;  ///< of the open ones, in both directions
    std::deque<Outgoing*> pushes, transfers;
    std::size_t waiting = 0;  ///< their bytes that no flow has got
    Pace pace;
    bool is_sending = false;  ///< it has bytes waiting or in flight
    bool is_silent = false;   ///< all sends have been ended
    std::unordered_map<std::uint64_t, Pushed> pushed;
    PieceCounts arrived{};
    bool owes_acknowledgement = false;
    std::size_t owed_answers = 0;  ///< Frame::answers of that acknowledgement
    std::string doubt;  ///< why the first flow has ended
    Clock::time_point doubted{};
  };
  struct Peer : BasicTransport::Peer {
    SocketAddress address;
    Path path;
    bool waiting = false;      // in active_
    // These have a bit for each Hello::connection.
    std::uint32_t is_expected = 0;   // at the port, to speak
    std::uint32_t calls_back = 0;    // it is expected there, to listen
    std::unique_ptr<Spread> spread;  // null: the main connections carry everything

    std::uint16_t flows() const noexcept {
      return static_cast<std::uint16_t>(spread ? spread->out.size() : 0);
    }

    // What it says.
    Channel in;
    std::vector<std::byte> buffer;  // holds the bytes from begin to end that wait for more
    std::size_t begin = 0;
    std::size_t end = 0;
    Incoming* piece_of = nullptr;
    std::size_t piece_left = 0;
    int wakes_at = 1;              // bytes in the socket
    Incoming* unsealed = nullptr;  // all its bytes are there
    std::uint64_t next_heard = 0;
    std::unordered_map<std::uint64_t, Incoming*> asked;
    std::deque<Incoming*> unanswered;  // whole, but the peer's send still needs a frame of ours

    // What this rank says.
    enum class Stage { None, Connecting, Open, Ended };
    Channel out;
    SendQueue queue;
    Stage stage = Stage::None;
    bool wanted = false;  // a connection is
    Pace pace;
    std::uint64_t next_said = 0;
    std::deque<Frame> frames;
    std::size_t written = 0;  // from the first frame on; with TLS it may cover several
    bool has_piece = false;   // among frames
    std::deque<Outgoing*> transfers;
    std::unordered_map<std::uint64_t, Outgoing*> offers;
    std::unordered_map<std::uint64_t, Outgoing*> loans;  // all is said; they wait for Release
    std::shared_ptr<FrameHeader> seal;
    std::vector<Outgoing*> sends;  // all that have not ended
    std::string doubt;             // Ended: why
    Clock::time_point doubted{};
  };
  /// A connection that has not proved anything yet.
  struct Stranger {
    Channel channel;
    control::Nonce nonce;
    Hello hello;
    std::size_t have = 0;
    Clock::time_point since = Clock::now();
    bool done = false;
    Peer* relayed = nullptr;  ///< whom a relay has put at the other end
    std::uint16_t connection = 0;  ///< of that peer
  };
  /// A connection that this rank opens, until the greeting is over.
  struct Call {
    enum class Stage { Resting, Connecting, Greeted, Answered, Done };
    Channel channel;
    Peer* peer = nullptr;
    std::uint16_t connection = 0;  ///< see Hello
    bool speaks = true;     ///< this rank will, there
    bool at_relay = false;  ///< the greeting is that of the relay
    Stage stage = Stage::Resting;
    int attempts = 0;
    Challenge challenge;
    Hello hello;
    Welcome welcome;
    std::size_t have = 0;  ///< bytes of `challenge` or `welcome`
  };

  // socket_transport.cpp
  Peers meet(int rank, const std::vector<std::vector<std::byte>>& addresses) override;
  Peer& peer(int rank) const { return static_cast<Peer&>(at(rank)); }
  void send(int peer, const Envelope& envelope, ConstBuffer buffer, Request& request) override;
  void expect(int peer) override;
  void withdraw(Operation& operation, const Status& cause) override;
  void activate(Peer& peer);
  bool look();
  bool move_on() override;
  void serve(Peer& peer);

  // connect.cpp
  bool watch(Channel& channel, unsigned events);
  void hang_up(Channel& channel);
  Descriptor unwatch(Channel& channel);
  void prepare(int socket) const;
  void take_over(Peer& peer, std::uint16_t connection, Descriptor socket, bool speaks,
                 const control::Digest& key);
  bool accept();
  void close_port();
  bool turn_one_away();
  void greet(Descriptor socket, Peer* relayed = nullptr, std::uint16_t connection = 0);
  bool hear_strangers();
  void hear(Stranger& stranger);
  bool show_out();
  void admit(Stranger& stranger);
  void want_tick();
  bool tick();

  // dial.cpp
  void open(Peer& peer);
  void call(Peer& peer, std::uint16_t connection, bool speaks);
  void dial(Call& call);
  void call_failed(Call& call, int error);
  void end_call(Call& call, const std::string& why);
  void rest(Call& call);
  void drop_calls(const Peer& peer);
  bool move_calls();
  bool move_call(Call& call);
  void answer_challenge(Call& call);
  void hear_welcome(Call& call);

  // send.cpp
  void say(Peer& peer, Kind kind, std::uint64_t number, std::size_t bytes = 0,
           const Envelope& envelope = {}, Outgoing* of = nullptr);
  struct Batch;
  static Batch next_batch(const Peer& peer);
  ssize_t write(Peer& peer, Batch& batch);
  void write(Peer& peer);
  bool fit_to_rate(Peer& peer, Batch& batch);
  bool take_turn(Pace& pace, std::size_t& bytes);
  void wake_at(Clock::time_point when);
  bool resume_paced();
  static bool has_more_to_say(const Peer& peer);
  void cut_piece(Peer& peer);
  void written(Peer& peer, std::size_t bytes);
  void start_transfer(Peer& peer, std::uint64_t number);
  void land(Outgoing& sent, const Status& status);
  void withdraw(Outgoing& sent, const Status& cause);

  // receive.cpp
  void read(Peer& peer);
  static void await_piece(Peer& peer);
  void sort_out(Peer& peer);
  void take_piece(Peer& peer, std::size_t bytes);
  void end_incoming(Peer& peer, Incoming& incoming);
  void end_receive(Incoming& incoming);
  void end_unanswered(Peer& peer, std::size_t count);
  bool handle(Peer& peer, const FrameHeader& header, const std::byte* bytes);
  void arrive(Peer& peer, const FrameHeader& header, const std::byte* bytes);
  void ask(Peer& peer, std::uint64_t number, const Key& key, std::size_t bytes, Buffer buffer,
           Request& request);
  bool take(Arrival& kept, Buffer buffer, Request& request) override;
  void release(Arrival& kept) override;
  void answer(Peer& peer, Kind kind, std::uint64_t number);
  void forget_offer(Peer& peer, std::uint64_t number);

  // spread.cpp
  void prepare_flows(Peer& peer);
  void adopt_flow(Peer& peer, std::size_t index, Descriptor socket, bool speaks,
                  std::unique_ptr<Encryption> encryption);
  void start_spreading(Peer& peer, Outgoing& sent);
  void set_sending(Spread& spread, bool is_sending);
  void feed_flows(Peer& peer);
  void send_piece(Spread& spread, Outgoing& sent, const FlowBalance::Cut& cut,
                  Clock::time_point now);
  void count_piece(Outflow& out, std::size_t& counter);
  bool hear_acknowledgement(Peer& peer, const FrameHeader& header);
  void stop_spreading(Peer& peer, Outgoing& sent, const Status& cause);
  bool move_flows();
  bool take_piece(Peer& peer, const FlowEvent& event);
  void acknowledge(Peer& peer);
  bool hear_push(Peer& peer, const FrameHeader& header);
  static Pushed* pushed_of(Peer& peer, std::uint64_t number);
  void deliver_pushed(Peer& peer, std::uint64_t number);
  void take_buffer_back(Peer& peer, std::uint64_t number);
  void doubt_flows(Peer& peer, const std::string& why);
  void judge_flows(Peer& peer);
  void end_spreading(Peer& peer);
  void close_flows(Peer& peer);

  // peer.cpp
  void hear_end(Peer& peer);
  void hear_goodbye(Peer& peer);
  void lose_voice(Peer& peer, const std::string& why);
  void end_loans(Peer& peer);
  void part(int peer, const Status& cause, bool tell) override;
  void end_transfers(Peer& peer, const Status& cause);
  bool busy() const override;
  void say_goodbye(Clock::time_point until) override;
  void shut() noexcept override;

  control::Bytes key_;
  const bool encrypts_;
  const int connections_;
  const std::size_t threads_;
  const SocketSettings settings_;
  std::vector<Path> paths_;  // until connect()
  Descriptor epoll_;
  Channel listening_;
  std::size_t others_ = 0;    // peers that this transport carries
  std::size_t expected_ = 0;  // connections that these have yet to make
  Channel timer_, pacer_;
  std::unique_ptr<FlowPool> flows_;  // null if no peer has any
  std::size_t sending_spreads_ = 0;
  Channel flow_bell_;  // stands for its descriptor
  Clock::time_point pacer_at_ = Clock::time_point::max();
  Descriptor spare_;  // given up for a moment to turn somebody away when there are no others
  PagePipe pages_;
  BestRate sent_;
  std::string lane_;
  SocketAddress own_;
  std::list<Stranger> strangers_;  // oldest first
  std::list<Call> calls_;
  bool strangers_stir_ = false;  // or calls
  bool ticking_ = false;
  std::vector<Peer*> active_;  // have something to do
  Pool<Outgoing> outgoing_;
  Pool<Incoming> incoming_;
  Pool<Kept> kept_;
};

}  // namespace tersum::transport
