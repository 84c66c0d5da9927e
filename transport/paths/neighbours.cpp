#include "transport/paths/neighbours.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <string>
#include <type_traits>

#include "transport/ucx/unnamed_segments.hpp"

namespace tersum::transport {
namespace {

/// What a rank tells its neighbours of one of its files. It travels as it lies in memory.
struct FileAnnouncement {
  std::int32_t process = 0;
  std::int32_t descriptor = -1;  ///< -1: the rank has no file
  std::uint64_t device = 0, inode = 0;
  std::uint64_t network = 0;  ///< the inode of the rank's network namespace
  control::Nonce inbox{};     ///< the name of the socket at which it takes files, or zeros

  bool describes(const struct stat& file) const {
    return descriptor >= 0 && S_ISREG(file.st_mode) && file.st_dev == device &&
           file.st_ino == inode;
  }
};
static_assert(std::has_unique_object_representations_v<FileAnnouncement>);

FileAnnouncement announce_file(int file) {
  FileAnnouncement own;
  struct stat about{};
  if (::fstat(file, &about) == 0) own = {::getpid(), file, about.st_dev, about.st_ino};
  if (::stat("/proc/self/ns/net", &about) == 0) own.network = about.st_ino;
  return own;
}

/// An announcement of the wrong size counts as one without a file.
std::vector<FileAnnouncement> gather_announcements(const FileAnnouncement& own,
                                                   const GatherBytes& gather) {
  std::vector<FileAnnouncement> all;
  for (const control::Bytes& bytes : gather(control::joined({control::view_of(own)}))) {
    FileAnnouncement& announced = all.emplace_back();
    if (bytes.size() == sizeof(announced)) std::memcpy(&announced, bytes.data(), bytes.size());
  }
  return all;
}

/// A shortage of descriptors is no refusal. Whoever needs the next one reports it.
bool is_refused_by_proc(const FileAnnouncement& file) {
  if (file.descriptor < 0) return false;
  const std::string path =
      "/proc/" + std::to_string(file.process) + "/fd/" + std::to_string(file.descriptor);
  // In another PID namespace that path may belong to any process, so look before opening it.
  struct stat about{};
  if (::stat(path.c_str(), &about) != 0 || !file.describes(about)) return true;
  const Descriptor opened(::open(path.c_str(), O_RDWR | O_CLOEXEC));
  return !opened && !out_of_descriptors(errno);
}

/// Returns a socket that is bound or connected to an abstract name, or an empty descriptor.
template <class Attach>
Descriptor socket_at_inbox(const control::Nonce& name, Attach attach) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  std::memcpy(address.sun_path + 1, name.data(), name.size());
  Descriptor socket(::socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!socket || attach(socket.get(), reinterpret_cast<sockaddr*>(&address), sizeof(address)) != 0)
    socket.close();
  return socket;
}

/// A message of one byte, with room for one descriptor.
class FileMessage {
 public:
  FileMessage() {
    header_.msg_iov = &part_;
    header_.msg_iovlen = 1;
    header_.msg_control = control_.data();
    header_.msg_controllen = CMSG_LEN(sizeof(int));  // Padding would take a second descriptor.
  }
  FileMessage(const FileMessage&) = delete;
  FileMessage& operator=(const FileMessage&) = delete;

  void send(const Descriptor& socket, int file) {
    cmsghdr* const rights = CMSG_FIRSTHDR(&header_);
    rights->cmsg_level = SOL_SOCKET;
    rights->cmsg_type = SCM_RIGHTS;
    rights->cmsg_len = CMSG_LEN(sizeof(file));
    std::memcpy(CMSG_DATA(rights), &file, sizeof(file));
    (void)::sendmsg(socket.get(), &header_, MSG_NOSIGNAL);
  }

  Descriptor receive(const Descriptor& socket) {
    if (::recvmsg(socket.get(), &header_, MSG_DONTWAIT | MSG_CMSG_CLOEXEC) <= 0) return {};
    const cmsghdr* const rights = CMSG_FIRSTHDR(&header_);
    int file = -1;
    if (rights != nullptr && rights->cmsg_level == SOL_SOCKET && rights->cmsg_type == SCM_RIGHTS &&
        rights->cmsg_len == CMSG_LEN(sizeof(file)))
      std::memcpy(&file, CMSG_DATA(rights), sizeof(file));
    return Descriptor(file);
  }

 private:
  std::byte byte_{};
  iovec part_{&byte_, 1};
  alignas(cmsghdr) std::array<std::byte, CMSG_SPACE(sizeof(int))> control_{};
  msghdr header_{};
};

}  // namespace

NeighbourPath probe_neighbours(const std::vector<std::size_t>& host_of, std::size_t rank,
                               const GatherBytes& gather) {
  const Descriptor file(::memfd_create("tersum-probe", MFD_CLOEXEC));
  const std::vector<FileAnnouncement> all = gather_announcements(announce_file(file.get()), gather);
  bool is_refused = false;
  bool shares_network = true;
  for (std::size_t peer = 0; peer < all.size(); ++peer) {
    if (peer == rank || host_of[peer] != host_of[rank]) continue;
    is_refused = is_refused || is_refused_by_proc(all[peer]);
    shares_network = shares_network && all[peer].network == all[rank].network;
  }
  // A refusal may hold in one direction only, as between root and another user.
  const std::vector<control::Bytes> refusals =
      gather(control::Bytes(is_refused && !opens_segments_by_name() ? 1 : 0));
  for (std::size_t peer = 0; peer < refusals.size(); ++peer) {
    if (host_of[peer] == host_of[rank] && !refusals[peer].empty())
      return shares_network ? NeighbourPath::Loopback : NeighbourPath::Network;
  }
  return NeighbourPath::SharedMemory;
}

// Anybody may connect to an inbox, but that gets nothing: files are only sent to inboxes, and only
// those that a rank has announced are kept.
std::vector<Descriptor> pass_files(int file, const GatherBytes& gather) {
  constexpr int kBacklog = 128;
  FileAnnouncement own = announce_file(file);
  const control::Nonce name = control::random_nonce();
  const Descriptor inbox = socket_at_inbox(name, ::bind);
  if (inbox && ::listen(inbox.get(), kBacklog) == 0) own.inbox = name;
  const std::vector<FileAnnouncement> all = gather_announcements(own, gather);
  std::vector<Descriptor> connections;
  for (const FileAnnouncement& peer : all) {
    // In another network namespace than its owner's, anybody could have taken the inbox's name.
    if (file < 0 || peer.inbox == control::Nonce{} || peer.network != own.network) continue;
    FileMessage().send(connections.emplace_back(socket_at_inbox(peer.inbox, ::connect)), file);
  }
  gather(control::Bytes(1));  // All files wait in the inboxes now.
  std::vector<Descriptor> files(all.size());
  for (int taken = 0; taken <= kBacklog; ++taken) {
    const Descriptor connection(::accept4(inbox.get(), nullptr, nullptr, SOCK_CLOEXEC));
    if (!connection) break;
    Descriptor received = FileMessage().receive(connection);
    struct stat about{};
    if (!received || ::fstat(received.get(), &about) != 0) continue;
    const auto owner = std::ranges::find_if(
        all, [&](const FileAnnouncement& peer) { return peer.describes(about); });
    if (owner != all.end())
      files[static_cast<std::size_t>(owner - all.begin())] = std::move(received);
  }
  return files;
}

}  // namespace tersum::transport
