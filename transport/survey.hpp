// The survey: after the join, hosts find out how they reach each other, and ranks open the
// transport that fits. transport/README.md describes its rounds.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include <boost/asio/io_context.hpp>

#include "transport/control/control.hpp"
#include "transport/router.hpp"

namespace tersum::transport {

struct SurveyOptions {
  RouterOptions router;    ///< without paths; 0 connections: as many as the network needs
  std::string advertised;  ///< a name or address that other hosts should try first
  bool is_local = false;   ///< all ranks are on this machine: there is nothing to find out
  /// The ranks that share this machine's link, including those of other process groups.
  int ranks_on_machine = 1;
  /// Unless `router` names an interface, these are tried first: see control::offered_addresses().
  std::vector<std::string> wanted_interfaces;
};

struct Network {
  std::unique_ptr<Transport> transport;           ///< not connected yet
  std::vector<std::vector<std::byte>> addresses;  ///< by rank, for Transport::connect()
  int connections = 1;                            ///< that the longest link needs, or as set
  bool relays = false;                            ///< other ranks talk through this one
  std::vector<std::string> notes, warnings;       ///< for the log
};

/// What a rank gives as JoinRequest::address.
std::vector<std::byte> survey_wish(const SurveyOptions& options);

/// Collective over the ranks of `control`, which has not been started. A relay lives in `context`.
/// Throws Error, on all ranks: System if two hosts cannot talk, with what was tried.
Network survey_network(boost::asio::io_context& context, ControlPlane& control, int rank,
                       const SurveyOptions& options);

}  // namespace tersum::transport
