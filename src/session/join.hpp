// From settings and a launcher's variables to a joined job with a transport.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include <boost/asio/io_context.hpp>

#include "tersum/config.hpp"
#include "transport/control/launch.hpp"
#include "transport/survey.hpp"

namespace tersum {

/// Who this process is, and where rank 0 may be. config.secret becomes the job's secret: a ticket's
/// is added to it, and without both it is the launcher's key, or that of the user's file.
struct Rendezvous {
  transport::Launch launch;
  transport::JoinRequest request;  ///< but for what join_job() adds
  bool is_local = false;           ///< rank 0 listens at a loopback address alone
  std::string status_secret;       ///< the job's secret without that of a ticket
};
Rendezvous find_rendezvous(Config& config);

/// Returns the id of the host on which this process runs as `rank`.
std::string host_id_of(const Config& config, int rank);

/// Returns the first words of a job's log: Tersum's version, and the numbers of ranks and hosts.
std::string job_text(std::size_t ranks, std::size_t hosts);

struct JoinedJob {
  std::unique_ptr<boost::asio::io_context> context = std::make_unique<boost::asio::io_context>();
  std::unique_ptr<transport::ControlPlane> control;
  transport::Network network;
  std::vector<std::string> hosts;  ///< ids, by rank
  int ranks_on_machine = 1;        ///< that share this rank's cores
};

/// Blocks until all ranks have joined and found their ways to each other. `config` gets what was
/// chosen for its automatic settings.
JoinedJob join_job(Config& config, const Rendezvous& rendezvous);

}  // namespace tersum
