#include "tersum/parameter_server.hpp"

#include <array>
#include <cstring>
#include <utility>

#include "src/base/rethrow.hpp"
#include "src/parameters/client.hpp"
#include "src/parameters/server.hpp"
#include "src/session/lasting_secret.hpp"
#include "src/session/session.hpp"

namespace tersum {

class ParameterServer::Implementation : public parameters::Server {
  using Server::Server;
};
class ParameterClient::Implementation : public parameters::Client {
  using Client::Client;
};

namespace {

constexpr std::size_t kLongestOwnSecret = 4000;  // a setting has at most 4096 characters

template <class Implementation>
Implementation& usable(const std::unique_ptr<Implementation>& implementation) {
  if (!implementation)
    throw Error(Code::InvalidState, "this object was moved from: use the one that has its content");
  return *implementation;
}

/// Starts this rank's server, and adds those of all ranks to its settings.
std::unique_ptr<parameters::Server> serve_among(Communicator communicator, Config& config) {
  const auto& state = *communicator.state();
  config.rank = communicator.rank();
  config.size = communicator.size();
  config.local_rank = config.local_size = -1;  // The launcher may have started more ranks.
  // The communicator may have no secret, or one that the user's other jobs have too.
  std::string secret = make_secret();
  communicator.broadcast(secret.data(), secret.size(), DType::UInt8, 0).wait();
  config.secret = secret + config.secret.substr(0, kLongestOwnSecret);
  ServerOptions options;
  if (!state.session->share_a_host(*state.group)) options.address = state.session->address();
  if (options.address.find(':') != std::string::npos) options.address = "[" + options.address + "]";
  auto own = std::make_unique<parameters::Server>(options, config);
  constexpr std::size_t kRoom = 64;  // an address in brackets, and a port
  std::array<char, kRoom> address{};
  std::strncpy(address.data(), own->address().c_str(), kRoom - 1);
  std::vector<char> all(kRoom * static_cast<std::size_t>(communicator.size()));
  communicator.all_gather(address.data(), all.data(), kRoom, DType::UInt8).wait();
  config.servers.clear();
  for (std::size_t at = 0; at < all.size(); at += kRoom) {
    if (at > 0) config.servers += ',';
    config.servers += &all[at];
  }
  return own;
}

}  // namespace

ParameterServer::ParameterServer(const ServerOptions& options, const Config& config) try
    : implementation_(std::make_unique<Implementation>(options, config)) {
} catch (...) {
  rethrow_as_error("the parameter server cannot start");
}
ParameterServer::~ParameterServer() = default;
ParameterServer::ParameterServer(ParameterServer&&) noexcept = default;
ParameterServer& ParameterServer::operator=(ParameterServer&&) noexcept = default;

const std::string& ParameterServer::address() const {
  return usable(implementation_).address();
}

bool ParameterServer::wait(std::chrono::milliseconds timeout) const {
  return usable(implementation_).wait(timeout);
}

ParameterClient::ParameterClient(const std::vector<Parameter>& parameters,
                                 const ParameterOptions& options, const Config& config) try
    : implementation_(std::make_unique<Implementation>(parameters, options, config, nullptr)) {
} catch (...) {
  rethrow_as_error("ParameterClient");
}

ParameterClient::ParameterClient(const Communicator& communicator,
                                 const std::vector<Parameter>& parameters,
                                 const ParameterOptions& options) try {
  if (!communicator.valid())
    throw Error(Code::InvalidState, "a ParameterClient needs a connected communicator");
  Config config = communicator.config();
  auto own = serve_among(communicator, config);
  implementation_ = std::make_unique<Implementation>(parameters, options, config, std::move(own));
} catch (...) {
  rethrow_as_error("ParameterClient");
}

ParameterClient::~ParameterClient() = default;
ParameterClient::ParameterClient(ParameterClient&&) noexcept = default;
ParameterClient& ParameterClient::operator=(ParameterClient&&) noexcept = default;

std::size_t ParameterClient::index(std::string_view key) const {
  return usable(implementation_).index(key);
}

void ParameterClient::push(std::size_t parameter, std::span<const float> gradient,
                           double rate) try {
  usable(implementation_).push(parameter, gradient, rate);
} catch (...) {
  rethrow_as_error("push");
}

void ParameterClient::skip(std::size_t parameter) try {
  usable(implementation_).skip(parameter);
} catch (...) {
  rethrow_as_error("skip");
}

Work ParameterClient::pull(std::size_t parameter, std::span<float> values) try {
  return Work(usable(implementation_).pull(parameter, values));
} catch (...) {
  rethrow_as_error("pull");
}

std::uint64_t ParameterClient::version(std::size_t parameter) const {
  return usable(implementation_).version(parameter);
}

std::uint64_t ParameterClient::lead(std::size_t parameter) const {
  return usable(implementation_).lead(parameter);
}

void ParameterClient::flush() {
  usable(implementation_).flush();
}

void ParameterClient::abandon() {
  usable(implementation_).abandon();
}

ParameterStatistics ParameterClient::statistics() const {
  return usable(implementation_).statistics();
}

}  // namespace tersum
