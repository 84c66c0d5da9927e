// The join: rank 0's side (admission.cpp), that of the other ranks (search.cpp, enrolment.cpp), and
// what all tell each other afterwards (gather.cpp).
#pragma once

#include <chrono>
#include <memory>
#include <optional>
#include <vector>

#include <boost/asio/io_context.hpp>

#include "transport/control/control.hpp"
#include "transport/control/link.hpp"

namespace tersum::transport::control {

struct Admitted {
  std::vector<std::shared_ptr<Link>> links;  ///< [size]; paused; [0] is null
  std::vector<Member> members;               ///< [size]
};

/// Listens at request.root_host, on the first of its ports that is free, until all ranks are in,
/// then hands everybody the table and stops listening. Strangers (wrong secret, garbage, silence)
/// are turned away and change nothing. Runs `context`. Throws Error as ControlPlane::join() says;
/// all ranks that are in, or come within two seconds, have been told then. If another launcher's
/// run is joining at those ports, it first waits for that to end.
Admitted admit_all(boost::asio::io_context& context, const JoinRequest& request);

struct FoundRoot {
  std::shared_ptr<Link> link;  ///< paused
  Greeting greeting;
  std::string where;  ///< "10.0.0.1:29500"
};

/// Tries all addresses and ports of rank 0 until it greets, and passes over those of other runs.
/// Runs `context`. Error Timeout at the `deadline` says what was tried; Protocol and Mismatch if
/// somebody else answers.
FoundRoot find_root(boost::asio::io_context& context, const JoinRequest& request,
                    std::chrono::steady_clock::time_point deadline);

/// Returns the greeting of whichever job listens where this one's rank 0 should, or nothing if no
/// job greets there within a second. Runs `context`.
std::optional<Greeting> greeting_at_root(boost::asio::io_context& context, JoinRequest request);

struct Enrolled {
  std::shared_ptr<Link> link;  ///< to rank 0; paused
  std::vector<Member> members;
  std::chrono::nanoseconds clock_offset{};
};

/// Connects to rank 0, retrying until it listens, says hello once and waits for the table. Runs
/// `context`. Throws Error as ControlPlane::join() says.
Enrolled enrol(boost::asio::io_context& context, const JoinRequest& request);

/// ControlPlane::all_gather() on rank 0, whose `links` are those of ranks 1 and up, and on the others.
std::vector<Bytes> gather_as_root(boost::asio::io_context& context,
                                  const std::vector<std::shared_ptr<Link>>& links, Bytes own,
                                  std::chrono::milliseconds limit);
std::vector<Bytes> gather_as_member(boost::asio::io_context& context,
                                    const std::shared_ptr<Link>& link, int size, Bytes own,
                                    std::chrono::milliseconds limit);

}  // namespace tersum::transport::control
