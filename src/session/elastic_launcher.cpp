#include "src/session/elastic_launcher.hpp"

#include <fcntl.h>

#include <cerrno>
#include <limits>
#include <string>
#include <system_error>

#include "tersum/error.hpp"
#include "transport/control/launch.hpp"

namespace tersum {
namespace {

[[noreturn]] void fail(const char* remedy) {
  const std::string why = std::generic_category().message(errno);
  throw Error(Code::System, "this rank cannot reach tersum-run (" + why + "): " + remedy);
}

}  // namespace

ElasticLauncher::ElasticLauncher() {
  const std::string text = transport::process_environment()(board::kVariable).value_or("");
  if (text.empty()) return;
  const std::size_t colon = text.find(':');
  cell_ = transport::parse_number(board::kVariable, text.substr(0, colon), board::kFirstRankCell,
                                  std::numeric_limits<int>::max() - board::kCellsPerRank);
  file_ = ::open(text.substr(colon + 1).c_str(), O_RDWR | O_CLOEXEC);
  if (file_ < 0) fail("run it as the same user, and in the same container");
}

ElasticLauncher::~ElasticLauncher() {
  if (file_ >= 0) ::close(file_);
}

void ElasticLauncher::tell(std::int64_t progress) const {
  if (file_ >= 0 && !board::write(file_, cell_, progress)) fail("is memory short?");
}

void ElasticLauncher::tell_reached(std::uint64_t count) const {
  const auto value = static_cast<std::int64_t>(count) + 1;
  if (file_ >= 0 && !board::write(file_, board::reached_cell(cell_), value))
    fail("is memory short?");
}

void ElasticLauncher::before_connect(const Config& config) const {
  if (file_ < 0) return;
  if (config.ticket.empty() && !config.root.empty()) {
    throw Error(Code::InvalidState,
                "this program connects a fixed group of ranks: start it without --elastic, or "
                "use tersum.torch.elastic() or Horovod's interface");
  }
  if (board::read(file_, cell_) == board::kOutside) tell(board::kInside);
}

}  // namespace tersum
