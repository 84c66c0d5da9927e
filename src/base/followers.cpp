#include "src/base/followers.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <atomic>
#include <filesystem>
#include <limits>
#include <string>

#include "transport/control/launch.hpp"

namespace tersum::followers {

void note(const Status& outcome) noexcept try {
  static std::atomic<bool> has_told{false};
  const bool is_an_end = outcome.code() == Code::PeerLost || outcome.code() == Code::Aborted;
  if (!is_an_end || outcome.rank() < 0 || has_told) return;
  const transport::Environment environment = transport::process_environment();
  const auto path = environment(kVariable), number = environment("TERSUM_RANK");
  if (!path || !number) return;
  const int rank =
      transport::parse_number("TERSUM_RANK", *number, 0, std::numeric_limits<int>::max());
  if (rank == outcome.rank() || has_told.exchange(true)) return;
  // The path has the launcher's process id, which another process may have by now.
  if (!std::filesystem::read_symlink(*path).string().contains(kFileName)) return;
  const int file = ::open(path->c_str(), O_WRONLY | O_CLOEXEC);
  if (file < 0) return;
  [[maybe_unused]] const ssize_t written = ::pwrite(file, "\1", 1, rank);
  ::close(file);
} catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the order of exits decides then
}

}  // namespace tersum::followers
