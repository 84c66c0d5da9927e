// For every compressor of the registry, the ratio that tersum-perf reports fits its payload's size.
#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdio>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>
#include <string>
#include <thread>
#include <vector>

#include "perf/compressed/tensors.hpp"
#include "perf/sweep.hpp"
#include "src/session/session.hpp"
#include "tersum/compressor.hpp"

namespace tersum::perf {
namespace {

constexpr std::size_t kSide = 128, kCount = kSide * kSide;
constexpr double kDenseBytes = 4.0 * kCount;

/// Runs tersum-perf on two ranks of this process, and returns the only row of its JSON file.
nlohmann::json reported(const std::string& collective, const std::string& spec, std::size_t bytes) {
  const std::string file = testing::TempDir() + "perf-" + std::to_string(::getpid()) + ".json";
  const std::string size = std::to_string(bytes);
  const ParsedOptions parsed = parse_options({collective, "--compressor", spec, "-b", size, "-e",
                                              size, "-i", "2", "-w", "0", "--json", file});
  EXPECT_EQ(parsed.text, "");
  testing::internal::CaptureStdout();
  std::vector<std::jthread> ranks;
  for (Communicator& communicator : make_local_world(2)) {
    ranks.emplace_back([&parsed, communicator]() mutable {
      EXPECT_NO_THROW(EXPECT_TRUE(run_sweep(communicator, parsed.options)));
    });
  }
  ranks.clear();
  const std::string table = testing::internal::GetCapturedStdout();
  nlohmann::json row = nlohmann::json::parse(std::ifstream(file)).at("results").at(0);
  std::remove(file.c_str());
  std::string printed(32, '\0');
  printed.resize(static_cast<std::size_t>(
      std::snprintf(printed.data(), printed.size(), " %.2f ", row.at("ratio").get<double>())));
  EXPECT_NE(table.find(printed), std::string::npos) << table;
  return row;
}

/// Returns the mean size of a gradient's payload in the second and third step, which are timed.
double payload_bytes(const Compressor& compressor) {
  std::vector<float> gradient(kCount);
  for (std::size_t i = 0; i < kCount; ++i) gradient[i] = static_cast<float>(gradient_value(0, i));
  std::vector<std::byte> payload(compressor.max_payload_bytes(kCount));
  const auto state = compressor.make_state(kCount);
  double bytes = 0;
  for (std::uint64_t step = 0; step < 3; ++step) {
    const std::size_t size = compressor.compress(gradient, {.step = step}, state.get(), payload);
    if (state) state->commit();
    if (step > 0) bytes += static_cast<double>(size) / 2;
  }
  return bytes;
}

/// Methods with rounds have no single payload. These are the sizes of docs/design/methods.md,
/// as what each of two ranks sends.
double bytes_of_rounds(const std::string& name) {
  constexpr double kAll = kCount, kFactors = 2 * kSide, kKept = kAll / 100;
  static const std::map<std::string, double> sizes = {{"powersgd", 4 * 4 * kFactors},
                                                      {"acpsgd", 2 * 4 * kFactors},
                                                      {"atomo", 4 * 3 * kFactors},
                                                      {"terngrad", kAll / 4},
                                                      {"signsgd", kAll / 8},
                                                      {"intsgd", kAll},
                                                      {"thc", kAll / 2},
                                                      {"cltk", (4 + 1.1 / 2) * kKept},
                                                      {"gtopk", 5.1 * kKept},
                                                      {"oktopk", 5.1 * kKept},
                                                      {"dgc", 5.5 * kAll / 1000},
                                                      {"gradiveq", kAll / 2},
                                                      {"demo", 0.027 * kAll}};
  return sizes.at(name);
}

std::vector<std::string> all_methods() {
  std::vector<std::string> names;
  for (const CompressorEntry& entry : compressor_entries()) names.push_back(entry.name);
  return names;
}

/// Between two ranks each sends one payload, or half of one and half of the encoded sum.
void expect_payload(const std::string& collective, const std::string& name, std::size_t parts) {
  SCOPED_TRACE(collective + " with " + name);
  const auto compressor = make_compressor(name);
  const bool has_rounds = compressor->traits().aggregation == Aggregation::Rounds;
  const nlohmann::json row = reported(collective, name, parts * 4 * kCount);
  // A method with rounds runs its whole protocol for each part of a reduce-scatter.
  const double expected =
      has_rounds ? static_cast<double>(parts) * bytes_of_rounds(name) : payload_bytes(*compressor);
  constexpr double kHeaders = 64;
  const double share = has_rounds ? 0.4 : compressor->traits().fixed_size ? 0.01 : 0.2;
  const double sent = kDenseBytes / row.at("ratio").get<double>();
  EXPECT_NEAR(sent, expected, share * expected + kHeaders);
  EXPECT_NEAR(row.at("wire_bytes_per_rank").get<double>(), sent, 1e-6 * sent);
  EXPECT_EQ(row.at("relative_l2_error").get<double>() > 1e-6, name != "none");
}

TEST(ReportedRatio, OfAnAllReduceFitsThePayload) {
  for (const std::string& name : all_methods()) expect_payload("allreduce", name, 1);
}

TEST(ReportedRatio, OfAReduceScatterFitsThePayload) {
  for (const std::string& name : all_methods()) expect_payload("reducescatter", name, 2);
}

TEST(ReportedRatio, OfAnAllGatherFitsThePayload) {
  int measured = 0;
  for (const std::string& name : all_methods()) {
    const auto compressor = make_compressor(name);
    if (compressor->traits().aggregation == Aggregation::Rounds || compressor->make_state(1)) {
      EXPECT_EQ(parse_options({"allgather", "--compressor", name}).exit_code, kUsageExitCode);
      continue;
    }
    expect_payload("allgather", name, 2);
    ++measured;
  }
  EXPECT_GT(measured, 20);
}

TEST(ReportedRatio, LeavesOutAWarmUp) {
  for (const std::string spec : {"qint+warmup=100", "gradiveq+warmup=7", "dgc:warmup=100"}) {
    const std::string method = spec.substr(0, spec.find_first_of(":+"));
    EXPECT_EQ(reported("allreduce", spec, 4 * kCount).at("ratio"),
              reported("allreduce", method, 4 * kCount).at("ratio"))
        << spec;
  }
}

}  // namespace
}  // namespace tersum::perf
