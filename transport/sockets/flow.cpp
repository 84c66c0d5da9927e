#include "transport/sockets/flow.hpp"

#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <cstring>

namespace tersum::transport {
namespace flow {
namespace {

constexpr std::size_t kBytesPerTurn = 1 << 20;
constexpr std::size_t kBinBytes = 64 << 10;
/// Fewer bytes come in one burst of packets anyway.
constexpr std::size_t kWorthASleep = 8 << 10;

bool is_lent(const PieceHeader& piece) noexcept {
  return piece.kind == PieceHeader::Kind::Lent;
}

std::size_t length_of(const PieceHeader& piece) noexcept {
  return sizeof(piece) + piece.bytes + (is_lent(piece) ? sizeof(FrameHeader::number) : 0);
}

bool is_plausible(const PieceHeader& piece) noexcept {
  const bool is_pushed = piece.kind == PieceHeader::Kind::Pushed;
  return piece.magic == PieceHeader::kMagic && piece.kind <= PieceHeader::Kind::Pushed &&
         piece.bytes > 0 && piece.bytes <= piece.message_bytes &&
         piece.offset <= piece.message_bytes - piece.bytes &&
         !(is_pushed && piece.message_bytes > kLargestSmall);
}

msghdr message_of(std::span<iovec> parts) noexcept {
  msghdr message{};
  message.msg_iov = parts.data();
  message.msg_iovlen = parts.size();
  return message;
}

/// `result` is that of a call that has found the end.
std::string end_in_words(ssize_t result) {
  return result < 0 ? std::string("one of its connections broke: ") + std::strerror(errno)
                    : "one of its connections has closed without a good-bye";
}

}  // namespace
}  // namespace flow

void ReceiveBuffers::add(int peer, std::uint64_t number, std::span<std::byte> buffer) {
  const std::lock_guard lock(mutex_);
  entries_[{peer, number}] = {buffer, buffer.size()};
}

void ReceiveBuffers::remove(int peer, std::uint64_t number) {
  const std::lock_guard lock(mutex_);
  entries_.erase({peer, number});
}

std::byte* ReceiveBuffers::claim(int peer, const PieceHeader& piece) {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find({peer, piece.number});
  if (found == entries_.end()) return nullptr;
  Entry& entry = found->second;
  if (piece.message_bytes != entry.buffer.size() || piece.bytes > entry.unclaimed) return nullptr;
  std::byte* const place = entry.buffer.data() + piece.offset;
  entry.unclaimed -= piece.bytes;
  if (entry.unclaimed == 0) entries_.erase(found);
  return place;
}

Flow::Flow(const Options& options, Descriptor socket, std::unique_ptr<Encryption> encryption)
    : options_(options),
      socket_(std::move(socket)),
      not_for_children_(std::in_place, socket_.get()),
      encryption_(std::move(encryption)) {}

void Flow::note(std::uint32_t events) noexcept {
  is_readable_ |= (events & (EPOLLIN | EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0;
  is_writable_ |= (events & EPOLLOUT) != 0;
  is_ending_ |= (events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0;
}

bool Flow::prepare_to_lend() {
  if (!seal_) seal_ = make_seal();
  return seal_ != nullptr;
}

void Flow::queue(const Piece& piece) {
  if (!has_ended_) pieces_.push_back(piece);
}

bool Flow::move(Tools& tools) {
  if (has_ended_) return false;
  if (!options_.sends) {
    read(tools);
    return !has_ended_ && is_readable_;
  }
  if (is_readable_) hear_end(tools);
  write(tools);
  return !has_ended_ && (is_readable_ || (is_writable_ && has_more_to_write()));
}

void Flow::forget(std::uint64_t number) noexcept {
  if (!arriving_ || arriving_->piece.number != number || !arriving_->pushed.empty()) return;
  into_ = nullptr;
  arriving_->is_discarded = true;
}

void Flow::close(bool has_loans) noexcept {
  if (!socket_) return;
  if (has_loans) {
    std::atomic_ref(seal_->number).exchange(1);
    const sockaddr nowhere{AF_UNSPEC, {}};  // resets the connection, and empties its queue
    (void)::connect(socket_.get(), &nowhere, sizeof(nowhere));
  }
  has_ended_ = true;
  pieces_.clear();
  not_for_children_.reset();
  encryption_.reset();
  socket_.hang_up();
}

void Flow::end(Tools& tools, std::string why) {
  has_ended_ = true;
  tools.events.emplace_back(event(FlowEvent::Kind::Ended)).why = std::move(why);
}

// ---- sending ----

bool Flow::has_more_to_write() const noexcept {
  return !pieces_.empty() || (encryption_ && (encryption_->unsent() || !encryption_->is_open()));
}

/// The receiver sends nothing but its part of the TLS handshake.
void Flow::hear_end(Tools& tools) {
  if (encryption_ && !encryption_->is_open()) {
    is_readable_ = is_ending_;
    is_writable_ = true;
    return;
  }
  std::byte unexpected{};
  const ssize_t n = ::recv(socket_.get(), &unexpected, 1, MSG_DONTWAIT);
  if (n < 0 && (errno == EAGAIN || errno == EINTR)) {
    is_readable_ = errno == EINTR;
  } else {
    end(tools, flow::end_in_words(n));
  }
}

/// As sendmsg(), for the rest of the first piece.
ssize_t Flow::write_some(PagePipe& pages) {
  std::array<iovec, 3> all{};
  std::size_t count = 0;
  std::size_t skip = written_;
  const auto add = [&](const void* data, std::size_t bytes) {
    const std::size_t skipped = std::min(skip, bytes);
    skip -= skipped;
    if (bytes == skipped) return;
    const auto* const from = static_cast<const std::byte*>(data) + skipped;
    all[count++] = {const_cast<std::byte*>(from), bytes - skipped};
  };
  const bool is_lent = !pieces_.empty() && flow::is_lent(pieces_.front().header);
  if (!pieces_.empty()) {
    const Piece& piece = pieces_.front();
    add(&piece.header, sizeof(piece.header));
    add(piece.data, piece.header.bytes);
    if (is_lent) add(&seal_->number, sizeof(seal_->number));
  }
  auto parts = std::span(all).first(count);
  if (encryption_) return encryption_->send(socket_.get(), parts);
  if (is_lent && written_ >= sizeof(PieceHeader)) {
    if (const auto sent = pages.send(socket_.get(), parts, false)) return *sent;
    // These bytes are copied then. But a copy of the seal could not be broken.
    errno = ENOBUFS;
    if (count == 1 && pages.was_used()) return -1;
  }
  if (is_lent) parts = parts.first(1);
  const msghdr message = flow::message_of(parts);
  const int more = parts.size() < count ? MSG_MORE : 0;
  return ::sendmsg(socket_.get(), &message, MSG_NOSIGNAL | MSG_DONTWAIT | more);
}

void Flow::write(Tools& tools) {
  std::size_t turn = 0;
  while (!has_ended_ && is_writable_ && has_more_to_write() && turn < flow::kBytesPerTurn) {
    const ssize_t n = write_some(tools.pages);
    if (n < 0 && errno == EINTR) continue;
    if (n < 0 && errno != EAGAIN) return end(tools, flow::end_in_words(n));
    if (n < 0) {
      is_writable_ = false;
      return;
    }
    turn += static_cast<std::size_t>(n);
    written_ += static_cast<std::size_t>(n);
    if (pieces_.empty() || written_ < flow::length_of(pieces_.front().header)) continue;
    if (encryption_ && encryption_->unsent()) continue;
    pieces_.pop_front();
    written_ = 0;
    tools.events.push_back(event(FlowEvent::Kind::Written));
  }
}

// ---- receiving ----

/// One call reads the rest of a piece into its place, and the header of the next.
void Flow::read(Tools& tools) {
  for (std::size_t turn = 0; !has_ended_ && is_readable_ && turn < flow::kBytesPerTurn;) {
    std::array<iovec, 2> all{};
    std::size_t count = 0;
    const std::size_t direct = into_ != nullptr ? left_ : std::min(left_, flow::kBinBytes);
    if (direct > 0 && into_ == nullptr) tools.bin.resize(flow::kBinBytes);
    if (direct > 0) all[count++] = {into_ != nullptr ? into_ : tools.bin.data(), direct};
    const std::size_t of_tail = direct == left_ ? sizeof(tail_) - in_tail_ : 0;
    if (of_tail > 0) all[count++] = {reinterpret_cast<std::byte*>(&tail_) + in_tail_, of_tail};
    const auto parts = std::span(all).first(count);
    msghdr message = flow::message_of(parts);
    const ssize_t n = encryption_ ? encryption_->receive(socket_.get(), parts)
                                  : ::recvmsg(socket_.get(), &message, MSG_DONTWAIT);
    if (n < 0 && errno == EINTR) continue;
    if (n < 0 && errno == EAGAIN) {
      is_readable_ = false;
      break;
    }
    if (n <= 0) return end(tools, flow::end_in_words(n));
    const auto bytes = static_cast<std::size_t>(n);
    // A short read has emptied the socket, and epoll reports more. It reports the end only once.
    if (bytes < direct + of_tail && !is_ending_ && !encryption_) is_readable_ = false;
    turn += bytes;
    take(tools, std::min(bytes, direct), bytes - std::min(bytes, direct));
  }
  if (options_.steers && !is_readable_) await_piece();
}

void Flow::take(Tools& tools, std::size_t of_piece, std::size_t of_tail) {
  left_ -= of_piece;
  if (into_ != nullptr) into_ += of_piece;
  in_tail_ += of_tail;
  if (arriving_ && left_ == 0 && in_tail_ >= sizeof(tail_.seal)) {
    if (tail_.seal != 0) return end(tools, "it has given this rank up");
    tools.events.push_back(std::move(*arriving_));
    arriving_.reset();
    into_ = nullptr;
  }
  if (in_tail_ == sizeof(tail_)) begin_piece(tools);
}

void Flow::begin_piece(Tools& tools) {
  const PieceHeader& piece = tail_.next;
  if (!flow::is_plausible(piece)) return end(tools, "it has sent what is no piece of a message");
  FlowEvent& arriving = arriving_.emplace(event(FlowEvent::Kind::Arrived));
  arriving.piece = piece;
  if (piece.kind == PieceHeader::Kind::Pushed) {
    arriving.pushed.resize(piece.bytes);
    into_ = arriving.pushed.data();
  } else {
    into_ = tools.buffers->claim(options_.peer, piece);
    arriving.is_discarded = into_ == nullptr;
  }
  left_ = piece.bytes;
  in_tail_ = flow::is_lent(piece) ? 0 : sizeof(tail_.seal);
}

/// The rest of a piece is sure to come, so not each of its packets has to wake this thread.
void Flow::await_piece() noexcept {
  const bool is_long = left_ > flow::kWorthASleep && !encryption_;
  const int bytes = is_long ? static_cast<int>(std::min(left_, kPieceBytes)) : 1;
  if (std::exchange(wakes_at_, bytes) != bytes) {
    (void)::setsockopt(socket_.get(), SOL_SOCKET, SO_RCVLOWAT, &bytes, sizeof(bytes));
  }
}

}  // namespace tersum::transport
