// tersum-server: a parameter server as a program.
#include <csignal>
#include <cstdio>
#include <exception>
#include <string>

#include <CLI/CLI.hpp>

#include "src/tools/standard_streams.hpp"
#include "tersum/tersum.hpp"

namespace {

volatile std::sig_atomic_t is_told_to_end = 0;

void serve(const tersum::ServerOptions& options) {
  const tersum::ParameterServer server(options);
  std::printf("%s\n", server.address().c_str());
  std::fflush(stdout);
  using namespace std::chrono_literals;
  while (is_told_to_end == 0 && !server.wait(100ms)) {
  }
}

}  // namespace

int main(int count, char** arguments) {
  tersum::tools::open_standard_streams();
  CLI::App app(
      "Keeps a part of a model's values, for workers that use tersum::ParameterClient. Prints "
      "where it\n"
      "listens, and ends when all workers have come and gone.",
      "tersum-server");
  app.footer(
      "It needs TERSUM_SECRET. That and TERSUM_JOB must be those of the workers, who find it by\n"
      "TERSUM_SERVERS.");
  tersum::ServerOptions options;
  app.add_option("--address", options.address,
                 "host:port to listen at; without a port a free one. Other hosts need a name or an "
                 "address by which they reach this one")
      ->capture_default_str();
  app.add_option(
      "--state", options.state,
      "file that keeps the values: a server that is started with it goes on where the last "
      "one has ended. Once the job has finished, it refuses the workers of another job");
  try {
    app.parse(count, arguments);
  } catch (const CLI::ParseError& error) {
    return app.exit(error) == 0 ? 0 : 2;
  }
  for (const int signal : {SIGINT, SIGTERM}) std::signal(signal, [](int) { is_told_to_end = 1; });
  int code = 0;
  try {
    serve(options);
  } catch (const std::exception& error) {
    std::fprintf(stderr, "tersum-server: %s\n", error.what());
    code = 1;
  }
  return tersum::tools::exit_code_after_output("tersum-server", code);
}
