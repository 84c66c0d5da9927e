#include "src/device/calls/set_up.hpp"

#include <algorithm>

#include "cuda/collectives/peer_limit.hpp"
#include "src/collectives/collectives.hpp"
#include "src/device/streams/card.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {

void run_operation(const Session& session, const std::shared_ptr<Group>& group, std::uint64_t count,
                   const Operation::Body& body) {
  Engine& engine = session.engine();
  Signature signature;
  signature.kind = CallKind::DeviceSetup;
  signature.count = count;
  auto work = std::make_shared<WorkState>();
  auto operation =
      std::make_shared<Operation>(engine, group, signature, work, session.timeout_of(*group), body);
  engine.submit(
      make_command([&engine, operation]() mutable { engine.start(std::move(operation)); }));
  Work(work).wait();
}

std::vector<std::vector<std::byte>> exchange_blobs(const Session& session,
                                                   const std::shared_ptr<Group>& group,
                                                   std::span<const std::byte> own) {
  const auto size = static_cast<std::size_t>(group->size());
  std::vector<std::byte> all(size * own.size());
  const std::vector<std::size_t> counts(size, own.size());
  run_operation(session, group, own.size(), [&](Operation& op) {
    return all_gather(op, own.data(), all.data(), counts, DType::UInt8);
  });
  std::vector<std::vector<std::byte>> blobs;
  for (std::size_t r = 0; r < size; ++r) {
    const auto begin = all.begin() + static_cast<std::ptrdiff_t>(r * own.size());
    blobs.emplace_back(begin, begin + static_cast<std::ptrdiff_t>(own.size()));
  }
  return blobs;
}

bool agree(const Session& session, const std::shared_ptr<Group>& group, bool value) {
  const std::byte own{value};
  const auto all = exchange_blobs(session, group, std::span(&own, 1));
  return std::all_of(all.begin(), all.end(),
                     [](const auto& blob) { return blob[0] != std::byte{}; });
}

bool is_supported(const Logger& logger, const std::function<void()>& open, bool* is_withheld) {
  try {
    open();
    return true;
  } catch (const Error& error) {
    if (error.code() != Code::Unsupported) throw;
    if (is_withheld != nullptr)
      *is_withheld = dynamic_cast<const gpu::PeerAccessWithheld*>(&error) != nullptr;
    warn_once(logger,
              "the GPUs of this host exchange through host memory: " + error.status().message());
    return false;
  }
}

gpu::AllGatherBlobs blobs_of(const Session& session, std::shared_ptr<Group> group) {
  return [&session, group = std::move(group)](std::span<const std::byte> own) {
    return exchange_blobs(session, group, own);
  };
}

gpu::PeerSettings peer_settings(const Session& session, bool any_size) {
  gpu::PeerSettings settings;
  settings.copy_engines = settings.lean = any_size;
  settings.staging_bytes = std::size_t{256} << 20;
  settings.timeout = session.config().timeout;
  return settings;
}

}  // namespace tersum::runtime
