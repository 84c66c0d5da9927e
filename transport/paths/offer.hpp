// What ranks tell each other about their networks, before any of them sends data.
#pragma once

#include <array>
#include <cstdint>
#include <type_traits>
#include <vector>

#include <boost/asio/ip/address.hpp>

#include "transport/base/hmac.hpp"

namespace tersum::transport {

/// Where a rank may be reached, and what it can do. Travels as it lies in memory.
struct HostOffer {
  static constexpr std::size_t kMostAddresses = 20;

  control::Nonce identity{};         ///< what its port answers is made of it
  double rate_limit = 0;             ///< bytes a second; 0: none
  std::uint32_t open_files = 0;      ///< so many more it may open
  std::uint16_t port = 0;            ///< that answers probes
  std::uint16_t ports_in_range = 0;  ///< 0: it may take any
  std::uint16_t address_count = 0;
  std::uint16_t first_own = 0;         ///< the addresses before this one are those of a gateway
  std::uint32_t ranks_on_machine = 0;  ///< as in SurveyOptions
  std::array<std::array<std::uint8_t, 16>, kMostAddresses> ips{};  ///< IPv4 as mapped IPv6

  void add(const boost::asio::ip::address& address) {
    if (address_count == kMostAddresses) return;
    ips[address_count++] =
        (address.is_v6() ? address.to_v6()
                         : make_address_v6(boost::asio::ip::v4_mapped, address.to_v4()))
            .to_bytes();
  }
  boost::asio::ip::address address(std::size_t index) const {
    const boost::asio::ip::address_v6 ip(ips.at(index));
    if (ip.is_v4_mapped()) return make_address_v4(boost::asio::ip::v4_mapped, ip);
    return ip;
  }
  bool is_plausible() const { return first_own < address_count && address_count <= kMostAddresses; }
};
static_assert(std::is_trivially_copyable_v<HostOffer> && sizeof(HostOffer) == 376);

/// What one host has found out about another. Travels as it lies in memory.
struct Finding {
  static constexpr double kTick = 1e-4;  ///< seconds

  std::uint8_t address = 0;  ///< 1 + the index of the one that has answered; 0: none has
  std::uint8_t hears_rdma = 0;
  std::uint16_t round_trip_ticks = 0;

  bool answers() const { return address != 0; }
  double round_trip_seconds() const { return round_trip_ticks * kTick; }
};
static_assert(sizeof(Finding) == 4);

/// By the host that has looked, and the host that it has looked for.
using Findings = std::vector<std::vector<Finding>>;

}  // namespace tersum::transport
