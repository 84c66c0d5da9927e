// tersum-status: asks running jobs what their ranks do.
#include <CLI/CLI.hpp>
#include <algorithm>
#include <cstdio>
#include <exception>
#include <future>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "src/monitor/monitor.hpp"
#include "src/session/secret_file.hpp"
#include "src/tools/own_secrets.hpp"
#include "src/tools/print.hpp"
#include "src/tools/standard_streams.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/join.hpp"
#include "transport/control/launch.hpp"

namespace {

namespace control = tersum::transport::control;
using Json = nlohmann::ordered_json;
using tersum::tools::print;
using namespace std::chrono_literals;

constexpr auto kGreetingTime = 2s, kReportTime = 10s;
constexpr const char* kLoopback = "127.0.0.1";
constexpr std::size_t kLargestReport = 256 << 20;

/// What one port has said.
struct Answer {
  Json report;
  bool was_refused = false;  ///< for the secret
  bool is_of_another_user = false;
};

bool is_open(const std::string& host, std::uint16_t port) {
  boost::asio::io_context context;
  for (const auto& endpoint : control::resolve(host, port)) {
    boost::asio::ip::tcp::socket socket(context);
    bool connected = false;
    socket.async_connect(endpoint, [&](const auto& error) { connected = !error; });
    context.restart();
    context.run_for(kGreetingTime);
    socket.close();
    context.restart();
    context.run();
    if (connected) return true;
  }
  return false;
}

Json read_report(boost::asio::io_context& context, control::Link& link) {
  std::optional<Json> report;
  link.set_cap(kLargestReport);
  link.read(
      [&](control::FrameType, control::ByteView body) {
        const auto* const text = reinterpret_cast<const char*>(body.data());
        report = Json::parse(text, text + body.size(), nullptr, false);
      },
      [&](const tersum::Status&) { report = report.value_or(Json()); });
  const auto until = std::chrono::steady_clock::now() + kReportTime;
  context.restart();
  while (!report && context.run_one_until(until) > 0) {
  }
  link.close();
  return report && report->is_object() ? *report : Json();
}

Answer ask(const std::string& host, std::uint16_t port, const std::string& secret) {
  boost::asio::io_context context;
  tersum::transport::JoinRequest request;
  request.root_host = host;
  request.root_ports = {port};
  request.job = tersum::monitor::kStatusJob;
  request.secret = secret;
  request.join_timeout = kGreetingTime;
  try {
    const control::Enrolled enrolled = control::enrol(context, request);
    return {read_report(context, *enrolled.link)};
  } catch (const tersum::Error& error) {  // a stopped rank, another job, or another program
    const auto is_for = [&](control::Refusal refusal) {
      return error.status().message().contains(to_string(refusal));
    };
    return {{}, is_for(control::Refusal::Secret), is_for(control::Refusal::User)};
  }
}

/// Tries the secrets in their order, until one is not refused.
Answer ask_with_any(const std::string& host, std::uint16_t port,
                    const std::vector<std::string>& secrets) {
  Answer answer;
  for (const std::string& secret : secrets) {
    answer = ask(host, port, secret);
    if (!answer.was_refused) break;
  }
  return answer;
}

bool is_this_machine(const std::string& host) {
  return std::ranges::any_of(control::resolve(host, 0), [](const auto& endpoint) {
    return !control::interface_with(endpoint.address()).empty();
  });
}

/// Returns the addresses at which a job may listen here. With TERSUM_INTERFACE it listens only at the
/// first address of that interface.
std::set<std::string> addresses_of_this_machine() {
  std::set<std::string> interfaces, addresses = {kLoopback};
  for (const control::OwnAddress& own : control::own_addresses()) interfaces.insert(own.interface);
  for (const std::string& interface : interfaces) {
    try {
      addresses.insert(control::interface_addresses(interface).front().to_string());
    } catch (const tersum::Error&) {  // NOLINT(bugprone-empty-catch): it has just been removed
    }
  }
  return addresses;
}

/// Asks at one port of each address, since different jobs may have that port at different ones.
std::vector<Answer> ask_at_port(std::set<std::string> addresses, std::uint16_t port,
                                const std::vector<std::string>& secrets) {
  // Only a rank that listens at all addresses has this one too. It need not be asked at each.
  if (addresses.size() > 1 && is_open("127.0.0.2", port)) addresses = {kLoopback};
  std::vector<Answer> answers;
  for (const std::string& address : addresses)
    if (is_open(address, port)) answers.push_back(ask_with_any(address, port, secrets));
  return answers;
}

/// Returns the secrets to try: TERSUM_SECRET, or else all that this user's jobs may have.
std::vector<std::string> secrets_to_try(const tersum::Config& config) {
  if (!config.secret.empty()) return {config.secret};
  std::vector<std::string> secrets;
  try {
    if (const auto secret = tersum::read_secret_file(tersum::secret_file_path()))
      secrets.push_back(*secret);
  } catch (const tersum::Error& error) {  // the job may not need it
    (void)std::fprintf(stderr, "tersum-status: %s\n", error.status().message().c_str());
  }
  for (const std::string& secret : tersum::tools::secrets_of_own_jobs()) secrets.push_back(secret);
  secrets.emplace_back();
  return secrets;
}

/// The reports of all jobs at the place, each once. Throws Error if there is none.
Json ask_all(const std::string& place, const tersum::Config& config) {
  boost::system::error_code is_no_address;
  (void)boost::asio::ip::make_address(place, is_no_address);
  const bool has_port = is_no_address && place.contains(':');
  const auto [host, first] = has_port
                                 ? tersum::transport::parse_endpoint(place)
                                 : std::pair(place, static_cast<std::uint16_t>(config.status_port));
  if (first == 0) throw tersum::Error(tersum::Code::InvalidArgument, "TERSUM_STATUS_PORT is 0");
  const int last = std::min(first + tersum::monitor::kStatusPorts - 1, 65535);
  const std::vector<std::string> secrets = secrets_to_try(config);
  const bool is_here = is_this_machine(host);
  const std::set<std::string> addresses = is_here ? addresses_of_this_machine() : std::set{host};
  std::vector<std::future<std::vector<Answer>>> ports;
  for (int port = first; port <= last; ++port) {
    ports.push_back(std::async(std::launch::async, ask_at_port, addresses,
                               static_cast<std::uint16_t>(port), secrets));
  }
  std::vector<Answer> answers;
  for (auto& port : ports) std::ranges::move(port.get(), std::back_inserter(answers));
  Json jobs = Json::array();
  std::set<std::string> seen;  // processes: a job answers at several ports
  bool was_refused = false, is_of_another_user = false;
  for (Answer& answer : answers) {
    was_refused |= answer.was_refused;
    is_of_another_user |= answer.is_of_another_user;
    if (answer.report.is_null()) continue;
    bool is_new = true;
    for (const Json& rank : answer.report.at("ranks")) {
      if (!rank.contains("pid")) continue;
      const Json who = {answer.report.at("job"), rank.at("rank"), rank.at("host"), rank.at("pid")};
      is_new &= seen.insert(who.dump()).second;
    }
    if (is_new) jobs.push_back(std::move(answer.report));
  }
  if (!jobs.empty()) return jobs;
  const std::string where = is_here ? "on this machine" : "at " + host;
  std::string problem = "no job answers " + where + ", at the ports " + std::to_string(first) +
                        " to " + std::to_string(last) + ": name a host with one of its ranks";
  problem += is_here
                 ? ", or set the job's TERSUM_STATUS_PORT"
                 : ", and let these ports through its firewall. A job on one host, or a process "
                   "group without TERSUM_SECRET, answers only there";
  if (is_of_another_user) problem = "the jobs " + where + " belong to other users";
  if (was_refused)
    problem = "a job " + where + " refuses the secret: set TERSUM_SECRET to the job's";
  throw tersum::Error(tersum::Code::System, problem);
}

/// Names come from programs: they must not steer the terminal, or begin a line of their own.
std::string printable(const Json& value) {
  const std::string text = value.is_string() ? value.get<std::string>() : value.dump();
  std::string clean;
  for (std::size_t i = 0; i < text.size(); ++i) {
    const auto c = static_cast<unsigned char>(text[i]);
    const bool is_c1 =
        c == 0xc2 && i + 1 < text.size() && static_cast<unsigned char>(text[i + 1]) < 0xa0;
    clean += c < ' ' || c == 0x7f || is_c1 ? '?' : text[i];
    if (is_c1) ++i;
  }
  return clean;
}

std::string decimal(double value, const char* unit) {
  return fmt::format("{:.1f} {}", value, unit);
}

std::string doing(const Json& rank) {
  if (!rank.contains("call")) return printable(rank.at("state"));
  if (!rank.at("failure").is_null()) return "failed: " + printable(rank.at("failure"));
  if (const Json& call = rank.at("call"); !call.is_null()) {
    std::string text =
        "in " + printable(call.at("name")) + " for " + decimal(call.at("seconds"), "s");
    const char* before = ", waiting for rank ";
    for (const Json& peer : rank.at("waits_for")) text += std::exchange(before, ", ") + peer.dump();
    return text;
  }
  const Json& last = rank.at("last_call");
  if (last.is_null()) return "has made no call yet";
  return "between calls; " + printable(last.at("name")) + " ended " +
         decimal(last.at("seconds_ago"), "s") + " ago";
}

std::string ends_of(const Json& link) {
  return "rank " + link.at("from").dump() + " to rank " + link.at("to").dump();
}

/// Prints who is slow now, and the figures that show it.
void print_slowness(const Json& job) {
  const Json &verdict = job.at("slow_now"), &rank = job.at("slowest_rank");
  std::string text = "unknown until the job has run a few steps";
  if (verdict == "nobody") text = "nobody; no rank is late, and no link is unusually slow";
  if (verdict == "rank") text = "rank " + rank.at("rank").dump() + " is late (straggler)";
  if (verdict == "link") {
    text = "the link from " + ends_of(job.at("slowest_link")) + " is far slower than the others";
    if (rank.is_null()) text += ", and no rank is late";
  }
  print("slow now: {}\n", text);
  if (!rank.is_null()) {
    print("slowest rank: {}; the other ranks waited {} longer in the last {}\n",
          rank.at("rank").get<int>(), decimal(rank.at("seconds_behind"), "s"),
          decimal(rank.at("seconds"), "s"));
  }
  if (const Json& recent = job.at("recent"); !recent.is_null()) {
    print("communication: each rank has had a call in flight for at least {} of the last {}\n",
          decimal(recent.at("least_wait_seconds"), "s"), decimal(recent.at("seconds"), "s"));
  }
}

void print_step_time(const Json& step) {
  const auto time = [&](const char* name) {
    const double seconds = step.at(name);
    return seconds < 1 ? decimal(1e3 * seconds, "ms") : decimal(seconds, "s");
  };
  print("step time: {}, {}; compute {}, exposed communication {}, stragglers {}\n", time("seconds"),
        printable(step.at("bottleneck")), time("compute_seconds"),
        time("exposed_communication_seconds"), time("straggler_seconds"));
  if (const double count = step.at("micro_batches"); count > 1)
    print("micro-batches: {:.3g} per step, of which {:.3g} are sent\n", count,
          step.at("sent_micro_batches").get<double>());
}

void print_summary(const Json& job) {
  for (const Json& stuck : job.at("stuck")) {
    const Json& last = stuck.at("last_call");
    print("STUCK: rank {} {}; {}\n", stuck.at("rank").get<int>(), printable(stuck.at("reason")),
          last.is_null() ? "its last call is unknown" : "its last call is " + printable(last));
  }
  if (const Json step = job.value("step_time", Json()); !step.is_null()) print_step_time(step);
  if (job.at("stuck").empty()) print_slowness(job);
  if (const Json& link = job.at("slowest_link"); !link.is_null()) {
    const double rate = link.at("bytes_per_second");
    print("slowest link: {} over {}; {}round trip {}{}\n", ends_of(link),
          printable(link.at("route")), rate > 0 ? decimal(rate * 8e-6, "Mbit/s, ") : "",
          decimal(link.at("round_trip_seconds").get<double>() * 1e3, "ms"),
          link.at("is_slow") == true ? "; far slower than the others" : "");
  }
  const auto megabytes = [&](const char* name) {
    return decimal(job.at("bytes").at(name).get<double>() * 1e-6, "MB");
  };
  print("bytes saved: {}; training steps sent {} instead of {}\n", megabytes("saved"),
        megabytes("sent"), megabytes("dense"));
}

void print_job(const Json& job) {
  print("job {}, {} ranks\n{:>5}  {:<20} {:>8} {:>8}  {}\n", printable(job.at("job")),
        job.at("size").get<int>(), "rank", "host", "pid", "step", "activity");
  for (const Json& rank : job.at("ranks")) {
    const auto cell = [&](const char* name) { return printable(rank.value(name, Json("-"))); };
    print("{:>5}  {:<20} {:>8} {:>8}  {}\n", cell("rank"), cell("host"), cell("pid"), cell("step"),
          doing(rank));
  }
  print_summary(job);
}

int run(int count, char** arguments) {
  CLI::App app("Shows what each rank of a running job is doing or waiting for.", "tersum-status");
  app.footer(
      "If you have given the job a TERSUM_SECRET, set the same here. Otherwise tersum-status "
      "takes\n"
      "the secret from ~/.tersum-secret, or from your ranks on this machine. Exit status: 0 if a "
      "job\n"
      "has answered, 1 if none has, 2 for wrong arguments.");
  std::string place = kLoopback;
  bool as_json = false;
  app.add_option("host", place,
                 "any host of the job, by default this machine; host:port if the job has its own "
                 "TERSUM_STATUS_PORT");
  app.add_flag("--json", as_json, "print one JSON document");
  try {
    app.parse(count, arguments);
  } catch (const CLI::ParseError& error) {
    return app.exit(error) == 0 ? 0 : 2;
  }
  const Json jobs = ask_all(place, tersum::Config::from_environment());
  if (as_json) {
    print("{}\n", Json{{"jobs", jobs}}.dump(2, ' ', true));
    return 0;
  }
  for (const Json& job : jobs) print_job(job);
  return 0;
}

}  // namespace

int main(int count, char** arguments) {
  int code = 1;
  try {
    tersum::tools::open_standard_streams();
    code = run(count, arguments);
  } catch (const std::exception& error) {
    (void)std::fprintf(stderr, "tersum-status: %s\n", error.what());
  }
  return tersum::tools::exit_code_after_output("tersum-status", code);
}
