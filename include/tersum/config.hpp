// Config: every setting of Tersum, typed. The table in src/base/config.cpp gives each its variable,
// range and help.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "tersum/error.hpp"

namespace tersum {

/// All settings. A member that the program sets beats the environment variable, which beats the
/// default. `tersum-info` and docs/reference/settings.md list ranges and meanings.
struct Config {
  // Who this process is. -1 and empty: the launcher says (tersum-run, torchrun, Open MPI, MPICH,
  // Slurm). Without a launcher the job has one rank.
  int rank = -1;        ///< TERSUM_RANK
  int size = -1;        ///< TERSUM_SIZE: number of ranks
  int local_rank = -1;  ///< TERSUM_LOCAL_RANK: rank among those of this host
  int local_size = -1;  ///< TERSUM_LOCAL_SIZE: number of ranks on this host
  /// TERSUM_ROOT: where rank 0 listens, as "host:port" or "[::1]:5000"
  std::string root;
  /// TERSUM_TICKET: what make_ticket() returned on rank 0. Stands for root; its secret adds to `secret`.
  std::string ticket;
  /// TERSUM_JOB: ranks of different jobs refuse each other
  std::string job = "default";
  /// TERSUM_SECRET: a rank needs it to join; never printed
  std::string secret;
  /// TERSUM_INTERFACE: network interface for all traffic; empty: chosen
  std::string interface;
  /// TERSUM_HOST_ID: ranks with the same id share a host; empty: the machine's own
  std::string host_id;
  /// TERSUM_SERVERS: where the parameter servers listen, as "node1:7000,node2:7000"
  std::string servers;

  // How data moves.

  /// TERSUM_TRANSPORT: auto | tcp | shm | ucx
  std::string transport = "auto";
  /// TERSUM_EMULATE: a slower network, as "1gbit,50us"; then each rank is a host of its own unless
  /// host_id says otherwise
  std::string emulate;
  /// TERSUM_ENCRYPT: none | tls. Data between hosts; needs a secret
  std::string encrypt = "none";
  /// TERSUM_CONNECTIONS: that carry data over TCP to each rank on another host. 0: enough for a
  /// network that limits each flow, and for the delay that the ranks measure when they join
  int connections = 0;
  /// TERSUM_DEVICE_STAGING: auto | pinned | ucx. How GPU memory crosses hosts
  std::string device_staging = "auto";
  /// TERSUM_SPIN_US: how long the engine polls before it sleeps; -1: by cores per local rank
  std::chrono::microseconds spin{-1};
  /// TERSUM_THREADS: threads for compression and reduction, and from 2 on as many for sockets and
  /// TLS; 0: the engine's thread does everything; -1: half of this rank's share of the cores
  int threads = -1;
  /// TERSUM_TIMEOUT_MS: deadline of every operation
  std::chrono::milliseconds timeout{300'000};
  /// TERSUM_JOIN_TIMEOUT_MS: deadline until which all ranks must have joined
  std::chrono::milliseconds join_timeout{60'000};
  /// TERSUM_HEARTBEAT_TIMEOUT_MS: a rank that is silent for so long counts as hung
  std::chrono::milliseconds heartbeat_timeout{5'000};
  /// TERSUM_STALL_WARNING_MS: after this wait the log says what waits, and for whom; 0: never
  std::chrono::milliseconds stall_warning{10'000};
  /// TERSUM_SHUTDOWN_TIMEOUT_MS: longest time to say good-bye to the other ranks
  std::chrono::milliseconds shutdown_timeout{10'000};
  /// TERSUM_ALGORITHM: auto | direct | oneshot | twoshot | byhost | ring | halving | doubling. Of all-reduce
  std::string algorithm = "auto";

  // Gradient exchange. All but the two credits must be the same on all ranks, or joining fails.

  /// TERSUM_COMPRESSOR: spec for all gradients that no rule names
  std::string compressor = "none";
  /// TERSUM_COMPRESSOR_RULES: specs by gradient name: "*.bias=none; embed*=topk:ratio=0.001+ef"
  std::string compressor_rules;
  /// TERSUM_COMPRESS_MIN_BYTES: smaller gradients are compressed only by a spec of their own
  std::size_t compress_min_bytes = 4096;
  /// TERSUM_BUCKET_BYTES: gradients are fused up to this size
  std::size_t bucket_bytes = 25u << 20;
  /// TERSUM_SLICE_BYTES: buckets are cut into slices of about this size; 0: 1 MiB, and up to 4 MiB
  /// for large models on three ranks or more
  std::size_t slice_bytes = 0;
  /// TERSUM_CREDIT_BYTES: bytes of slices in flight at once; 0: four slices, at least 8 MiB, more
  /// on a long link, and less on a slow one
  std::size_t credit_bytes = 0;
  /// TERSUM_DEVICE_SLICE_BYTES: slice_bytes when all gradients are on GPUs; 0: 32 MiB inside a
  /// host, 16 MiB between hosts
  std::size_t device_slice_bytes = 0;
  /// TERSUM_DEVICE_CREDIT_BYTES: credit_bytes when all gradients are on GPUs; 0: 256 MiB inside a
  /// host, 64 MiB between hosts, and less on a slow link
  std::size_t device_credit_bytes = 0;
  /// TERSUM_POLICY: priority | fifo | dear. Which slice goes first
  std::string policy = "priority";
  /// TERSUM_PLAN: off | auto. Gradient exchanges take what tersum-plan would advise
  std::string plan = "off";
  /// TERSUM_SEED: seed of all randomised methods
  std::uint64_t seed = 0;

  // What can be observed.

  /// TERSUM_TRACE: directory for the timeline of all ranks (Chrome trace); empty: off
  std::string trace;
  /// TERSUM_LOG: trace | debug | info | warn | error | off
  std::string log = "warn";
  /// TERSUM_STATUS_PORT: the first of 32 ports at which tersum-status finds the job; 0: none
  int status_port = 28040;
  /// TERSUM_METRICS: directory for each rank's metrics (Prometheus text files); empty: off
  std::string metrics;
  /// TERSUM_METRICS_INTERVAL_MS: between two versions of such a file
  std::chrono::milliseconds metrics_interval{10'000};

  // Firewalls, gateways and shared links.

  /// TERSUM_PORT_RANGE: ports that ranks listen at, as "29500-29599"; empty: the 99 after
  /// MASTER_PORT or that of `root`, or else any
  std::string port_range;
  /// TERSUM_ADVERTISE_ADDRESS: name or address of a gateway that forwards these ports to this host
  std::string advertise_address;
  /// TERSUM_KEEPALIVE_MS: between probes of an idle connection, rounded up to seconds; 0: none
  std::chrono::milliseconds keepalive{5'000};
  /// TERSUM_RATE_LIMIT: the most that this rank sends over TCP, as "500mbit"; empty: no limit
  std::string rate_limit;
  /// TERSUM_TRAFFIC_CLASS: TOS byte of the packets that carry data
  int traffic_class = 0;
  /// TERSUM_TCP_STEERING: on | off. Whether Tersum sizes the kernel's queues on slow, near links
  std::string tcp_steering = "on";

  /// TERSUM_DELTA_BYTES: the most that a DeltaGather keeps on each host; 0: half of the free memory
  std::size_t delta_bytes = 0;

  /// TERSUM_SUM_COMPRESSOR: spec without state for the program's own sums and averages of fp32, bf16
  /// and fp16 that have 64 KiB or more and cross hosts. It must be the same on all ranks
  std::string sum_compressor = "none";

  /// The defaults, with what the environment sets. Error InvalidArgument for a misspelt TERSUM_*
  /// name or a bad value. It warns of other unknown names, and loads TERSUM_PLUGINS.
  static Config from_environment();

  /// Checks all members as from_environment() does. Communicator::connect() calls it.
  void validate() const;
};

/// One row of the settings table, for tools and docs.
struct Setting {
  std::string variable;  ///< "TERSUM_SLICE_BYTES"
  std::string type;      ///< "bytes", "integer", "milliseconds", "text", "choice", ...
  std::string allowed;   ///< range or choices
  std::string default_value;
  std::string help;
  bool must_agree;  ///< compared across ranks when they join
};

/// All settings in the order of documentation.
std::vector<Setting> settings();

/// A setting's value in `config`, and where it comes from.
struct SettingValue {
  std::string value;   ///< as it would be written in the environment; "***" for the secret
  std::string origin;  ///< "default", "environment" or "program"
};
SettingValue setting_value(const Config& config, const std::string& variable);

/// The settings that must agree, one "NAME=value" a line. Ranks compare them when they join. Specs
/// are written out in full, so that different spellings of one spec agree.
std::string agreement_text(const Config& config);

}  // namespace tersum
