// How this rank gets connections with one peer.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

#include <boost/asio/ip/address.hpp>

namespace tersum::transport {

struct Path {
  enum class Kind : std::uint8_t {
    Direct,     ///< each of the two connects to the other
    DialsBoth,  ///< the peer cannot reach this rank, which therefore opens both connections
    IsDialled,  ///< the other end of that
    Relayed,    ///< neither reaches the other: both connect to a relay
  };

  Kind kind = Kind::Direct;
  boost::asio::ip::address address;  ///< of the peer or the relay; unused if Kind::IsDialled
  std::uint16_t relay_port = 0;
  int connections = 1;   ///< that carry data, the same at both ends; several are flows (wire.hpp)
  bool is_rdma = false;  ///< UCX carries the messages, and no socket is needed
  std::string lane;      ///< for people: "tcp/eth0 through rank 0"
  std::size_t bytes_in_flight = 0;  ///< that a long link needs from the start
  bool may_use_one_flow = false;    ///< if it is slow; the user has not asked for more
};

}  // namespace tersum::transport
