// tersum-run: starts the ranks of a job, on this host or through ssh.
#include <algorithm>
#include <charconv>
#include <exception>
#include <filesystem>
#include <iostream>
#include <limits>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>

#include "src/tools/run/agent.hpp"
#include "src/tools/run/job.hpp"
#include "src/tools/run/launcher.hpp"
#include "src/tools/run/settings.hpp"
#include "src/tools/standard_streams.hpp"
#include "tersum/version.hpp"

namespace {

constexpr int kMaxRanks = 4096;
constexpr int kUsageError = 2;

#define TERSUM_TEXT_OF(x) #x
#define TERSUM_TEXT(x) TERSUM_TEXT_OF(x)
constexpr const char* kVersion = "tersum-run " TERSUM_TEXT(TERSUM_VERSION_MAJOR) "." TERSUM_TEXT(
    TERSUM_VERSION_MINOR) "." TERSUM_TEXT(TERSUM_VERSION_PATCH);

std::pair<std::string, std::string> parse_variable(const std::string& text) {
  const std::size_t equals = text.find('=');
  if (equals == std::string::npos || equals == 0) {
    throw CLI::ValidationError("--env", "'" + text + "' is not NAME=VALUE");
  }
  const std::string name = text.substr(0, equals);
  if (tersum::tools::is_set_by_job(name)) {
    throw CLI::ValidationError("--env", name + " is set by tersum-run, for each rank");
  }
  return {name, text.substr(equals + 1)};
}

/// The folder of a file of Tersum's Python package: beside this program, as installed or as built.
std::string folder_of(const char* module, const char* option) {
  const auto here = std::filesystem::read_symlink("/proc/self/exe").parent_path();
  for (const char* package : {"../" TERSUM_PYTHON_DIR, "../../python/tersum"}) {
    const auto file = (here / package / module).lexically_normal();
    if (std::filesystem::exists(file)) return file.parent_path().string();
  }
  throw CLI::ValidationError(option,
                             "Tersum's Python package is not installed beside " + here.string());
}

/// The port of "host:port", which leaves room for `count` ports.
int port_of(const std::string& address, int count, const char* option) {
  const std::size_t colon = address.rfind(':');
  const char* const end = address.data() + address.size();
  const bool has_host = colon != std::string::npos && colon > 0 &&
                        (address.find(':') == colon || address[colon - 1] == ']');
  const int last = 65536 - count;
  int port = 0;
  if (!has_host || std::from_chars(address.data() + colon + 1, end, port).ptr != end || port < 1 ||
      port > last) {
    throw CLI::ValidationError(option, "'" + address + "' is not HOST:PORT with a port from 1 to " +
                                           std::to_string(last));
  }
  return port;
}

/// --elastic and the options that go with it.
class ElasticFlags {
 public:
  explicit ElasticFlags(CLI::App& app) {
    const auto year = CLI::Range(0l, 365 * 86'400'000l);
    auto* const flag = app.add_flag("--elastic", is_on_,
                                    "the others go on when a rank fails, and it is replaced; for "
                                    "tersum.torch.elastic() and hvd.elastic.run()");
    const auto add = [&](const char* name, auto& value, const char* text) {
      return app.add_option(name, value, text)->needs(flag);
    };
    auto* const listen = add("--listen", listen_,
                             "HOST:PORT at which other hosts reach the first rank here; the other "
                             "ranks take the next ports. Needs TERSUM_SECRET");
    add("--join", options_.join,
        "HOST:PORT,... of ranks on other hosts. The job is founded here without it, or if the first "
        "one is that of --listen")
        ->needs(listen)->delimiter(',')->allow_extra_args(false);
    add("--max-restarts", options_.max_restarts, "how many ranks are replaced; -1: all")
        ->check(CLI::Range(-1l, std::numeric_limits<long>::max()))->capture_default_str();
    add("--restart-delay", delay_ms_, "milliseconds until a rank is replaced")
        ->check(year)->capture_default_str();
    add("--timeout-hang", hang_ms_,
        "milliseconds until a Horovod rank is ended that does not follow a change of members")
        ->check(year)->capture_default_str();
  }

  void apply(tersum::tools::JobOptions& job) {
    if (!is_on_) return;
    if (!job.torch.empty())
      throw CLI::ValidationError("--torch", "is for a fixed group of ranks, not for --elastic");
    for (const std::string& address : options_.join) port_of(address, 1, "--join");
    if (!listen_.empty()) {
      options_.port = port_of(listen_, job.ranks, "--listen");
      options_.host = listen_.substr(0, listen_.rfind(':'));
      if (tersum::tools::read_setting("TERSUM_SECRET").empty()) {
        throw CLI::ValidationError("--listen",
                                   "set TERSUM_SECRET to the same value on all hosts, which this "
                                   "command makes: export TERSUM_SECRET=$(openssl rand -hex 32)");
      }
    }
    if (options_.max_restarts < 0) options_.max_restarts = std::numeric_limits<long>::max();
    options_.restart_delay = std::chrono::milliseconds(delay_ms_);
    options_.hang_timeout = std::chrono::milliseconds(hang_ms_);
    job.elastic = options_;
  }

 private:
  tersum::tools::ElasticOptions options_;
  bool is_on_ = false;
  std::string listen_;
  long delay_ms_ = options_.restart_delay.count(), hang_ms_ = options_.hang_timeout.count();
};

/// --hosts and the options that go with it.
class HostFlags {
 public:
  explicit HostFlags(CLI::App& app) {
    const auto range = CLI::Range(100l, 86'400'000l);
    auto* const list = app.add_option("-H,--hosts", list_,
                                      "HOST:SLOTS,...; ssh starts the ranks of other hosts, in "
                                      "this directory and with these variables");
    auto* const file = app.add_option("--hostfile", file_, "has lines such as 'HOST slots=SLOTS'");
    list->excludes(file, app.get_option("--listen"));
    file->excludes("--listen");
    app.add_option("--ssh-port", port_, "the port of ssh on all hosts")
        ->check(CLI::Range(1, 65535));
    app.add_option("--ssh-identity-file", identity_, "the private key for ssh");
    app.add_option("--timeout-start", start_ms_, "milliseconds until all hosts must have answered")
        ->check(range)->capture_default_str();
    app.add_option("--timeout-host", silence_ms_, "milliseconds until a silent host counts as lost")
        ->check(range)->capture_default_str();
  }

  /// An agent has no `launch`: it is told its ranks, and may lack the hostfile.
  void apply(const CLI::App& app, tersum::tools::JobOptions& job,
             tersum::tools::LaunchOptions* launch) const try {
    job.host_timeout = std::chrono::milliseconds(silence_ms_);
    if (!launch || app.count("--hosts") + app.count("--hostfile") == 0) return;
    launch->hosts = tersum::tools::assign_ranks(list_, file_, job.ranks);
    launch->start_timeout = std::chrono::milliseconds(start_ms_);
    if (port_ != 0) launch->ssh = {"-p", std::to_string(port_)};
    if (!identity_.empty()) launch->ssh.insert(launch->ssh.end(), {"-i", identity_});
  } catch (const std::invalid_argument& error) {
    throw CLI::ValidationError(file_.empty() ? "--hosts" : "--hostfile", error.what());
  }

 private:
  std::string list_, file_, identity_;
  int port_ = 0;
  long start_ms_ = tersum::tools::LaunchOptions().start_timeout.count();
  long silence_ms_ = tersum::tools::JobOptions().host_timeout.count();
};

/// The arguments as CLI11 takes them: reversed, and with -n for the -np of mpirun and horovodrun.
std::vector<std::string> for_parser(std::vector<std::string> arguments) {
  const auto ranks = std::ranges::find_if(arguments, [](const std::string& word) {
    return word.starts_with("-n") || word.starts_with("--ranks");  // it precedes the program
  });
  if (ranks != arguments.end() && *ranks == "-np") ranks->pop_back();
  std::ranges::reverse(arguments);
  return arguments;
}

/// Fills `options`, or says what is wrong (or what was asked for) and returns the exit code.
int parse(const std::vector<std::string>& arguments, tersum::tools::JobOptions& options,
          tersum::tools::LaunchOptions* launch) {
  CLI::App app(
      "Starts a job of Tersum ranks, on this host or through ssh, and ends it as one:\n"
      "tersum-run -n RANKS [OPTIONS] -- program [arguments...]",
      "tersum-run");
  app.footer(
      "Each rank gets TERSUM_RANK, _SIZE, _LOCAL_RANK, _LOCAL_SIZE, _ROOT, _SECRET and _JOB; for\n"
      "PyTorch RANK, WORLD_SIZE and so on; and a process group of its own. Rank 0 inherits the\n"
      "standard input unless it is a terminal, or the job has other hosts.\n"
      "When a rank fails, the others have time to finish, say to write a checkpoint. They are\n"
      "ended when it is over (--timeout-kill), or when none of them has done anything for 4 s: no\n"
      "main thread ran, no processor time was used, none waited for a disk. Whatever ranks have\n"
      "started and left behind ends with the job. Exit code: that of the first rank that failed,\n"
      "128 + signal if it was killed, 127 if there is no such program, 255 if a host is lost.\n"
      "With --elastic ranks get their places from the job, and only LOCAL_RANK from here. Exit code:\n"
      "0 if a rank has finished, 128 + signal if tersum-run was interrupted, and else 1.");
  std::vector<std::string> variables;
  long grace_ms = options.grace.count();
  bool no_prefix = false, horovod = false, torch = false;
  app.set_version_flag("--version", kVersion);
  app.add_option("-n,--ranks", options.ranks, "number of ranks on all hosts together; also -np")
      ->required()
      ->check(CLI::Range(1, kMaxRanks));
  app.add_option("--timeout-kill", grace_ms,
                 "milliseconds from the first failure until the other ranks are ended")
      ->check(CLI::Range(0l, 86'400'000l))
      ->capture_default_str();
  app.add_flag("--no-prefix", no_prefix, "no '[rank] ' in front of lines");
  app.add_option("--output-folder", options.output_folder,
                 "also write each rank's output to FOLDER/rank.N/stdout and stderr on its host");
  app.add_option("--env", variables, "NAME=VALUE for all ranks; may be repeated")
      ->allow_extra_args(false);
  app.add_flag("--horovod", horovod,
               "'import horovod' in Python means Tersum's interface of that name");
  app.add_flag("--torch", torch,
               "compresses the gradients of an unchanged PyTorch program, as TERSUM_COMPRESSOR says");
  ElasticFlags elastic(app);
  HostFlags hosts(app);
  app.prefix_command();

  try {
    app.parse(for_parser(arguments));
    options.command = app.remaining();
    if (!options.command.empty() && options.command.front() == "--") {
      options.command.erase(options.command.begin());
    }
    if (options.command.empty()) {
      throw CLI::ValidationError("program", "is missing: tersum-run -n RANKS -- program ...");
    }
    for (const std::string& variable : variables) {
      options.environment.push_back(parse_variable(variable));
    }
    if (horovod) options.horovod = folder_of("horovod/alias/horovod.py", "--horovod");
    if (torch) options.torch = folder_of("torch/_launcher/site/sitecustomize.py", "--torch");
    elastic.apply(options);
    hosts.apply(app, options, launch);
  } catch (const CLI::ParseError& error) {
    const int code = app.exit(error);
    return code == 0 ? 0 : kUsageError;
  }
  options.prefix = !no_prefix;
  options.grace = std::chrono::milliseconds(grace_ms);
  return -1;
}

tersum::tools::JobOptions parse_for_agent(const std::vector<std::string>& arguments) {
  tersum::tools::JobOptions options;
  if (parse(arguments, options, nullptr) >= 0) throw std::runtime_error("cannot run this command");
  return options;
}

}  // namespace

int main(int count, char** arguments) {
  tersum::tools::open_standard_streams();
  tersum::tools::JobOptions options;
  try {
    tersum::tools::LaunchOptions launch;
    launch.arguments.assign(arguments + 1, arguments + count);
    launch.version = kVersion;
    if (count == 2 && launch.arguments.front() == "--agent")
      return tersum::tools::run_agent(kVersion, parse_for_agent);
    const int code = parse(launch.arguments, options, &launch);
    if (code >= 0) return tersum::tools::exit_code_after_output("tersum-run", code);
    if (std::ranges::all_of(launch.hosts, &tersum::tools::Host::is_local))
      return tersum::tools::run_job(options);
    return tersum::tools::run_on_hosts(launch, options);
  } catch (const std::exception& error) {
    std::cerr << "tersum-run: " << error.what() << '\n';
    return 1;
  }
}
