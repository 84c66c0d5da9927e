// A server's state on disk: a file that is replaced as a whole, and a log of what has happened
// since.
#pragma once

#include <cstddef>
#include <cstdint>
#include <fstream>
#include <functional>
#include <iosfwd>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "transport/base/descriptor.hpp"

namespace tersum::parameters {

/// With an empty path it does nothing. What append() has written survives the end of the process;
/// what save() has written also that of the machine.
class Journal {
 public:
  /// Error System if another server has the file.
  explicit Journal(std::string path);

  /// Gives back what is there: the state, then each entry. False if there is none. Error
  /// InvalidArgument if the file is something else. A last entry that was not written to its end
  /// does not count.
  bool read(
      const std::function<void(std::istream&)>& state,
      const std::function<void(std::string_view what, std::span<const std::byte> data)>& entry);

  /// Replaces file and log. Error System if the disk refuses.
  void save(const std::function<void(std::ostream&)>& state);
  /// Adds an entry to the log. Error System.
  void append(std::string_view what, std::span<const std::byte> data = {});
  /// The note that the job has finished lies in a file of its own, which the user may delete.
  std::string end_path() const { return path_.empty() ? "" : path_ + ".finished"; }
  /// Error InvalidArgument if that file is something else.
  std::optional<std::string> read_end() const;
  /// Writes the note, or removes it. Error System.
  void set_end(const std::optional<std::string>& note) const;
  /// The log has become so long that it is time to save().
  bool is_long() const noexcept { return log_bytes_ > kLeastLog && log_bytes_ > 4 * state_bytes_; }

 private:
  static constexpr std::uint64_t kLeastLog = 64u << 20;

  std::string log_path() const { return path_ + ".log"; }

  std::string path_;
  transport::Descriptor lock_;
  std::ofstream log_;
  std::uint64_t generation_ = 0;  ///< of the state; a log of another one is not part of it
  std::uint64_t state_bytes_ = 0;
  std::uint64_t log_bytes_ = 0;
};

}  // namespace tersum::parameters
