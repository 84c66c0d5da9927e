// Readers of stored state whose checks would keep a fuzzer out: these decoders pass the checks.
#include <unistd.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <memory>

#include "fuzz/decoders.hpp"
#include "src/exchange/checkpoints/checkpoint_format.hpp"
#include "src/parameters/journal.hpp"
#include "src/session/session.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum::test {
namespace {

GradientExchange exchange_of_first_release() {
  Config config;
  config.log = "off";
  return GradientExchange(make_local_world(1, config).front(),
                          {{.key = "a", .count = kCount, .compressor = "fp16+ef"},
                           {.key = "b", .count = kCount, .compressor = "qint+ef"}});
}

/// An input is the format's number, then the parts. Header and check are right for the exchange.
Bytes earlier_checkpoint(const GradientExchange& exchange, Input input) {
  const std::size_t format = 1 + input.byte() % 3;
  checkpoint::Header header;
  header.magic[7] = static_cast<char>('0' + format);
  header.plan_hash = exchange.plan_hash();
  header.size = 1;
  const std::size_t header_bytes = format == 3 ? sizeof(header) : 32 + 8 * format;
  Bytes bytes(header_bytes);
  std::memcpy(bytes.data(), &header, header_bytes);
  const auto parts = input.rest();
  bytes.insert(bytes.end(), parts.begin(), parts.end());
  const std::uint64_t check = checkpoint::check_of(bytes, header_bytes);
  if (format > 1) std::memcpy(&bytes[header_bytes - sizeof(check)], &check, sizeof(check));
  return bytes;
}

/// A server's file with an empty state, in a folder that goes with it.
class JournalFolder {
 public:
  JournalFolder() {
    std::string name = std::filesystem::temp_directory_path() / "tersum-log-XXXXXX";
    if (::mkdtemp(name.data()) == nullptr) throw std::runtime_error("cannot make " + name);
    folder_ = name;
    parameters::Journal journal(folder_ / "state");
    journal.save([](std::ostream&) {});
    journal.append("first", Bytes(3));
    journal.append("second");
  }
  JournalFolder(const JournalFolder&) = delete;
  JournalFolder& operator=(const JournalFolder&) = delete;
  ~JournalFolder() {
    std::error_code ignored;
    std::filesystem::remove_all(folder_, ignored);
  }

  Bytes log() const {
    Bytes bytes(std::filesystem::file_size(folder_ / "state.log"));
    std::ifstream(folder_ / "state.log", std::ios::binary)
        .read(reinterpret_cast<char*>(bytes.data()), std::ssize(bytes));
    return bytes;
  }

  void read_with_log(std::span<const std::byte> log) const {
    std::ofstream(folder_ / "state.log", std::ios::binary)
        .write(reinterpret_cast<const char*>(log.data()), std::ssize(log));
    std::size_t given = 0;
    accepts<Code::InvalidArgument>([&] {
      parameters::Journal(folder_ / "state")
          .read([](std::istream&) {},
                [&](std::string_view what, std::span<const std::byte> data) {
                  given += what.size() + data.size();
                });
    });
    if (given > log.size()) throw std::logic_error("the entries have more bytes than the log");
  }

 private:
  std::filesystem::path folder_;
};

}  // namespace

Decoder earlier_checkpoint_decoder() {
  const auto exchange = std::make_shared<GradientExchange>(exchange_of_first_release());
  const auto feed = [exchange](std::span<const std::byte> bytes) {
    loads(*exchange, earlier_checkpoint(*exchange, Input(bytes)));
  };
  const Bytes state = make_compressor("qint+ef")->make_state(kCount)->save();
  std::vector<Bytes> examples{{std::byte{0}}, {std::byte{1}}, {std::byte{2}}};
  for (int part = 0; part < 3; ++part) {
    checkpoint::append_part(examples[0], state);
    checkpoint::append_part(examples[1], state);
    checkpoint::append_part(examples[2], part == 0 ? Bytes{std::byte{'b'}} : state);
  }
  for (const Bytes& example : examples)
    exchange->load(earlier_checkpoint(*exchange, Input(example)));
  return {"earlier checkpoint", feed, examples};
}

Decoder server_log_decoder() {
  const auto folder = std::make_shared<JournalFolder>();
  const auto feed = [folder](std::span<const std::byte> bytes) { folder->read_with_log(bytes); };
  return {"parameter server's log", feed, {folder->log()}};
}

}  // namespace tersum::test
