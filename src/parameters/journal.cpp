#include "src/parameters/journal.hpp"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <iterator>
#include <vector>

#include "src/base/stored_formats.hpp"
#include "tersum/error.hpp"

namespace tersum::parameters {
namespace {

struct FileHead {
  std::array<char, 8> magic;
  std::uint64_t generation;
};
constexpr std::array<char, 8> kState = {'T', 'E', 'R', 'S', 'U', 'M', 'P', '2'};
constexpr std::array<char, 8> kLog = {'T', 'E', 'R', 'S', 'U', 'M', 'L', '2'};
constexpr std::array<char, 8> kEnd = {'T', 'E', 'R', 'S', 'U', 'M', 'F', '1'};

struct EntryHead {
  std::uint64_t what_bytes;
  std::uint64_t data_bytes;
  std::uint64_t check;
};

/// Finds out whether an entry is whole; protects from nobody.
std::uint64_t checksum(std::span<const std::byte> bytes, std::uint64_t sum) {
  for (; !bytes.empty(); bytes = bytes.subspan(std::min<std::size_t>(8, bytes.size()))) {
    std::uint64_t word = 0;
    std::memcpy(&word, bytes.data(), std::min<std::size_t>(8, bytes.size()));
    sum = (sum ^ word) * 0x9e3779b97f4a7c15u;
    sum ^= sum >> 29;
  }
  return sum;
}

std::uint64_t checksum(std::string_view what, std::span<const std::byte> data) {
  return checksum(data, checksum(std::as_bytes(std::span(what)), 1));
}

[[noreturn]] void fail(const std::string& path) {
  throw Error(Code::System, "cannot write " + path + ": " + std::strerror(errno));
}

template <class T>
void put(std::ostream& out, const T& value) {
  out.write(reinterpret_cast<const char*>(&value), sizeof(value));
}

template <class T>
bool get(std::istream& in, T& value) {
  return static_cast<bool>(in.read(reinterpret_cast<char*>(&value), sizeof(value)));
}

/// Whether the file begins with the head of this kind. Error InvalidArgument if the file is too
/// large, or of a newer format.
bool get_head(std::istream& in, const std::string& path, const std::array<char, 8>& magic,
              FileHead& head) {
  const std::streamoff bytes = in.seekg(0, std::ios::end).tellg();
  if (!in.seekg(0) || !get(in, head)) return false;
  stored::require_within_limit(path, static_cast<std::uint64_t>(bytes));
  return stored::version_of(std::as_bytes(std::span(head.magic)), {magic.data(), magic.size() - 1},
                            magic.back() - '0', path)
      .has_value();
}

/// Waits until the disk has the file or folder.
void sync(const std::string& path) {
  const transport::Descriptor file(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file || ::fsync(file.get()) != 0) fail(path);
}

std::string folder_of(const std::string& path) {
  const std::size_t slash = path.rfind('/');
  return slash == std::string::npos ? "." : path.substr(0, slash + 1);
}

/// Puts a file in the place of `path`: at any time there is the old one or the new one.
std::uint64_t replace(const std::string& path, const std::function<void(std::ostream&)>& write) {
  const std::string fresh = path + ".new";
  // The model is nobody else's business, unless its owner has opened the file to others.
  struct stat before {};
  const mode_t mode = ::stat(path.c_str(), &before) == 0 ? before.st_mode & 0777 : 0600;
  const transport::Descriptor made(
      ::open(fresh.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600));
  if (!made || ::fchmod(made.get(), mode | S_IWUSR) != 0) fail(fresh);
  std::ofstream out(fresh, std::ios::binary | std::ios::trunc);
  if (out) write(out);
  const auto bytes = static_cast<std::uint64_t>(out.tellp());
  out.close();
  if (!out) fail(fresh);
  sync(fresh);
  if (std::rename(fresh.c_str(), path.c_str()) != 0) fail(path);
  sync(folder_of(path));
  return bytes;
}

}  // namespace

Journal::Journal(std::string path) : path_(std::move(path)) {
  if (path_.empty()) return;
  const std::string name = path_ + ".lock";  // the others are replaced, and a lock with them
  lock_ = transport::Descriptor(::open(name.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600));
  if (!lock_) fail(name);
  if (::flock(lock_.get(), LOCK_EX | LOCK_NB) != 0)
    throw Error(Code::System, path_ + " is in use by another parameter server");
}

bool Journal::read(const std::function<void(std::istream&)>& state,
                   const std::function<void(std::string_view, std::span<const std::byte>)>& entry) {
  std::ifstream in(path_, std::ios::binary);
  if (path_.empty() || !in) return false;
  FileHead head{};
  if (!get_head(in, path_, kState, head))
    throw Error(Code::InvalidArgument,
                path_ + " is not a parameter server's state: name another file");
  generation_ = head.generation;
  try {
    state(in);
  } catch (const Error& error) {
    throw Error(Code::InvalidArgument, path_ + ": " + error.status().message());
  }
  std::ifstream log(log_path(), std::ios::binary);
  if (!get_head(log, log_path(), kLog, head) || head.generation != generation_) return true;
  log.seekg(0, std::ios::end);
  auto left = static_cast<std::uint64_t>(log.tellg()) - sizeof(head);
  log.seekg(sizeof(head));
  std::string what;
  std::vector<std::byte> data;
  for (EntryHead next{}; get(log, next);) {
    left -= sizeof(next);
    if (next.what_bytes > left || next.data_bytes > left - next.what_bytes) break;
    left -= next.what_bytes + next.data_bytes;
    what.resize(next.what_bytes);
    data.resize(next.data_bytes);
    log.read(what.data(), static_cast<std::streamsize>(what.size()));
    log.read(reinterpret_cast<char*>(data.data()), static_cast<std::streamsize>(data.size()));
    if (!log || checksum(what, data) != next.check) break;
    entry(what, data);
  }
  return true;
}

void Journal::save(const std::function<void(std::ostream&)>& state) {
  if (path_.empty()) return;
  ++generation_;
  state_bytes_ = replace(path_, [&](std::ostream& out) {
    put(out, FileHead{kState, generation_});
    state(out);
  });
  log_.close();
  log_bytes_ = replace(log_path(), [&](std::ostream& out) {
    put(out, FileHead{kLog, generation_});
  });
  log_.open(log_path(), std::ios::binary | std::ios::app);
}

std::optional<std::string> Journal::read_end() const {
  std::ifstream in(end_path(), std::ios::binary);
  if (!in) return std::nullopt;
  if (FileHead head{}; !get_head(in, end_path(), kEnd, head))
    throw Error(Code::InvalidArgument, end_path() + " is not a parameter server's file: delete it");
  return std::string(std::istreambuf_iterator<char>(in), {});
}

void Journal::set_end(const std::optional<std::string>& note) const {
  if (path_.empty()) return;
  if (!note) {
    if (::unlink(end_path().c_str()) != 0 && errno != ENOENT) fail(end_path());
    return;
  }
  replace(end_path(), [&](std::ostream& out) {
    put(out, FileHead{kEnd, 0});
    out << *note;
  });
}

void Journal::append(std::string_view what, std::span<const std::byte> data) {
  if (path_.empty()) return;
  put(log_, EntryHead{what.size(), data.size(), checksum(what, data)});
  log_.write(what.data(), static_cast<std::streamsize>(what.size()));
  log_.write(reinterpret_cast<const char*>(data.data()), static_cast<std::streamsize>(data.size()));
  log_.flush();
  if (!log_) fail(log_path());
  log_bytes_ += sizeof(EntryHead) + what.size() + data.size();
}

}  // namespace tersum::parameters
