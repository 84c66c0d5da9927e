// C interface: parameter servers.
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "src/api/c_api.hpp"
#include "tersum/parameter_server.hpp"

struct tersum_server {
  tersum::ParameterServer server;
};
struct tersum_parameters {
  tersum::ParameterClient client;
  std::vector<std::size_t> counts;
};

namespace tersum::c_api {
namespace {

static_assert(TERSUM_ANY_STALENESS == ParameterOptions::kNoLimit);

Config settings_of(const tersum_config_t* config) {
  return config != nullptr ? config_from(config->settings) : Config::from_environment();
}

ParameterOptions options_of(const tersum_parameter_options_t* options) {
  ParameterOptions result;
  if (options == nullptr) return result;
  const auto& given = sized(*options, "options");
  if (given.optimizer != nullptr) result.optimizer = given.optimizer;
  result.staleness = given.staleness;
  if (given.pull_compressor != nullptr) result.pull_compressor = given.pull_compressor;
  return result;
}

std::vector<Parameter> parameters_of(const tersum_parameter_t* parameters, std::size_t count) {
  std::vector<Parameter> result(count);
  for (std::size_t i = 0; i < count; ++i) {
    const tersum_parameter_t& given = (&required(parameters, "parameters"))[i];
    result[i].key = &required(given.key, "key");
    result[i].count = given.count;
    result[i].initial = given.initial;
    if (given.compressor != nullptr) result[i].compressor = given.compressor;
  }
  return result;
}

/// The number of elements of a parameter, of which there is at least one.
std::size_t count_of(const tersum_parameters_t& handle, std::size_t parameter) {
  if (parameter < handle.counts.size()) return handle.counts[parameter];
  throw Error(Code::InvalidArgument, "there is no parameter number " + std::to_string(parameter));
}

}  // namespace
}  // namespace tersum::c_api

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose

int tersum_server_create(const tersum_config_t* config, const char* address, const char* state,
                         tersum_server_t** server) {
  return guarded([&] {
    auto& result = required(server, "server");
    tersum::ServerOptions options;
    if (address != nullptr) options.address = address;
    if (state != nullptr) options.state = state;
    result = new tersum_server{tersum::ParameterServer(options, settings_of(config))};
  });
}

int tersum_server_address(const tersum_server_t* server, char address[TERSUM_ADDRESS_BYTES]) {
  return guarded([&] {
    const std::string& text = required(server, "server").server.address();
    std::memcpy(&required(address, "address"), text.c_str(), text.size() + 1);
  });
}

int tersum_server_wait(const tersum_server_t* server, int64_t timeout_ms, int* over) {
  return guarded([&] {
    auto& result = required(over, "over");
    result = required(server, "server").server.wait(std::chrono::milliseconds(timeout_ms)) ? 1 : 0;
  });
}

int tersum_server_destroy(tersum_server_t* server) {
  delete server;
  return TERSUM_OK;
}

int tersum_parameters_create(const tersum_config_t* config, tersum_comm_t* comm,
                             const tersum_parameter_t* parameters, size_t parameter_count,
                             const tersum_parameter_options_t* options,
                             tersum_parameters_t** handle) {
  return guarded([&] {
    auto& result = required(handle, "handle");
    if (comm != nullptr && config != nullptr)
      throw tersum::Error(tersum::Code::InvalidArgument,
                          "config and comm: a communicator has settings, so leave config NULL");
    const auto all = parameters_of(parameters, parameter_count);
    std::vector<std::size_t> counts;
    for (const tersum::Parameter& parameter : all) counts.push_back(parameter.count);
    result = new tersum_parameters{
        comm != nullptr ? tersum::ParameterClient(comm->communicator, all, options_of(options))
                        : tersum::ParameterClient(all, options_of(options), settings_of(config)),
        std::move(counts)};
  });
}

int tersum_parameters_push(tersum_parameters_t* handle, size_t parameter, const float* gradient,
                           double rate) {
  return guarded([&] {
    auto& parameters = required(handle, "handle");
    parameters.client.push(
        parameter, {&required(gradient, "gradient"), count_of(parameters, parameter)}, rate);
  });
}

int tersum_parameters_skip(tersum_parameters_t* handle, size_t parameter) {
  return guarded([&] { required(handle, "handle").client.skip(parameter); });
}

int tersum_parameters_pull(tersum_parameters_t* handle, size_t parameter, float* values,
                           tersum_work_t** work) {
  return guarded([&] {
    auto& parameters = required(handle, "handle");
    const std::span<float> all(&required(values, "values"), count_of(parameters, parameter));
    if (work == nullptr) return parameters.client.pull(parameter, all).wait();
    auto result = std::make_unique<tersum_work>();  // before the call: afterwards nothing may fail
    result->work = parameters.client.pull(parameter, all);
    *work = result.release();
  });
}

int tersum_parameters_version(tersum_parameters_t* handle, size_t parameter, uint64_t* version) {
  return guarded(
      [&] { required(version, "version") = required(handle, "handle").client.version(parameter); });
}

int tersum_parameters_lead(tersum_parameters_t* handle, size_t parameter, uint64_t* lead) {
  return guarded(
      [&] { required(lead, "lead") = required(handle, "handle").client.lead(parameter); });
}

int tersum_parameters_flush(tersum_parameters_t* handle) {
  return guarded([&] { required(handle, "handle").client.flush(); });
}

int tersum_parameters_abandon(tersum_parameters_t* handle) {
  return guarded([&] { required(handle, "handle").client.abandon(); });
}

int tersum_parameters_destroy(tersum_parameters_t* handle) {
  delete handle;
  return TERSUM_OK;
}
