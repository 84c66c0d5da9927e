#include "transport/host/processes.hpp"

#include <arpa/inet.h>
#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cstdlib>
#include <cstring>
#include <fstream>
#include <optional>

#include "transport/base/descriptor.hpp"

namespace tersum::transport {
namespace {

/// One end of a connection, in the form that the kernel's socket diagnostics take.
struct ConnectionEnd {
  std::uint8_t family = AF_UNSPEC;
  std::uint16_t port = 0;
  in6_addr address{};  ///< an IPv4 address is in its first bytes
  bool is_loopback = false;
};

ConnectionEnd end_of(int socket, decltype(::getsockname) get_name) {
  union {
    sockaddr any;
    sockaddr_in v4;
    sockaddr_in6 v6;
  } name{.v6 = {}};
  socklen_t length = sizeof(name);
  if (get_name(socket, &name.any, &length) != 0) return {};
  in_addr v4 = name.v4.sin_addr;
  if (name.any.sa_family == AF_INET6) {
    const in6_addr& v6 = name.v6.sin6_addr;
    if (!IN6_IS_ADDR_V4MAPPED(&v6))
      return {AF_INET6, name.v6.sin6_port, v6, IN6_IS_ADDR_LOOPBACK(&v6)};
    std::memcpy(&v4, &v6.s6_addr[sizeof(v6) - sizeof(v4)], sizeof(v4));
  }
  ConnectionEnd end{AF_INET, name.v4.sin_port};
  std::memcpy(&end.address, &v4, sizeof(v4));
  end.is_loopback = ntohl(v4.s_addr) >> IN_CLASSA_NSHIFT == IN_LOOPBACKNET;
  return end;
}

/// Returns the user of this host's socket that is connected from `from` to `to`.
std::optional<uid_t> user_of_socket(const ConnectionEnd& from, const ConnectionEnd& to) {
  struct {
    nlmsghdr header;
    inet_diag_req_v2 body;
  } question{};
  question.header.nlmsg_len = sizeof(question);
  question.header.nlmsg_type = SOCK_DIAG_BY_FAMILY;
  question.header.nlmsg_flags = NLM_F_REQUEST;
  question.body.sdiag_family = from.family;
  question.body.sdiag_protocol = IPPROTO_TCP;
  inet_diag_sockid& id = question.body.id;
  id.idiag_sport = from.port;
  id.idiag_dport = to.port;
  std::memcpy(id.idiag_src, &from.address, sizeof(id.idiag_src));
  std::memcpy(id.idiag_dst, &to.address, sizeof(id.idiag_dst));
  id.idiag_cookie[0] = id.idiag_cookie[1] = INET_DIAG_NOCOOKIE;
  struct {
    nlmsghdr header;
    inet_diag_msg body;
  } answer{};
  // The kernel answers within send(), and recv() cuts off the attributes that follow the body.
  const Descriptor kernel(::socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG));
  if (!kernel || ::send(kernel.get(), &question, sizeof(question), 0) < 0 ||
      ::recv(kernel.get(), &answer, sizeof(answer), MSG_DONTWAIT) != ssize_t{sizeof(answer)} ||
      answer.header.nlmsg_type != SOCK_DIAG_BY_FAMILY) {
    return std::nullopt;
  }
  return answer.body.idiag_uid;
}

}  // namespace

std::vector<Ancestor> ancestors() {
  constexpr std::size_t kMost = 64;  // a reused pid could close a cycle
  std::vector<Ancestor> found;
  for (pid_t pid = ::getppid(); pid > 0 && found.size() < kMost;) {
    const std::string folder = "/proc/" + std::to_string(pid);
    Ancestor& ancestor = found.emplace_back();
    ancestor.pid = pid;
    std::ifstream name(folder + "/comm"), words(folder + "/cmdline"), status(folder + "/status");
    std::getline(name, ancestor.name);
    for (std::string word; std::getline(words, word, '\0');) ancestor.arguments.push_back(word);
    pid = 0;
    for (std::string line; pid == 0 && std::getline(status, line);) {
      if (line.starts_with("PPid:"))
        pid = static_cast<pid_t>(std::strtol(line.c_str() + std::strlen("PPid:"), nullptr, 10));
    }
  }
  return found;
}

bool leads_to_another_user(int socket) noexcept {
  const ConnectionEnd own = end_of(socket, ::getsockname), other = end_of(socket, ::getpeername);
  if (!own.is_loopback && !other.is_loopback) return false;
  const uid_t user = user_of_socket(other, own).value_or(0);
  return user != 0 && user != ::geteuid();
}

}  // namespace tersum::transport
