// The kernels that pack and unpack the changes of weights, also with messages that are damaged.
// On the simulated GPU this file is built once more under the address sanitizer.
#include "cuda/delta/changes.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <map>
#include <span>
#include <string>

#include "cuda/copies.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/delta/updates.hpp"
#include "simgpu/sized.hpp"

namespace tersum::gpu::test::of_changes {
namespace {

using Octets = std::vector<std::byte>;
using Search = WeightPiece::Search;
using Verdict = WeightPiece::Verdict;
using compressors::changes::Hash;
constexpr std::size_t kTile = WeightPiece::kTileBytes;

/// Memory for kernels that ends with its contents, so that a sanitizer sees any access behind them.
class Exact {
 public:
  explicit Exact(const Octets& contents, std::size_t skew = 0)
      : memory_(std::max<std::size_t>(skew + contents.size(), 1)),
        skew_(skew),
        bytes_(contents.size()) {
    if (bytes_ > 0) copy_now(data(), contents.data(), bytes_);
  }

  std::byte* data() { return memory_.data() + skew_; }
  Octets read() {
    Octets contents(bytes_);
    copy_now(contents.data(), data(), bytes_);
    return contents;
  }

 private:
#if defined(TERSUM_SIMULATED_GPU) && defined(__SANITIZE_ADDRESS__)
  Octets memory_;  // The simulated kernels can use the heap, which the sanitizer watches.
#else
  DeviceBuffer memory_;
#endif
  std::size_t skew_, bytes_;
};

class ChangeKernels : public ::testing::Test {
 protected:
  void SetUp() override {
    if (!has_device()) GTEST_SKIP() << "no GPU";
    load_change_kernels();
    table_ = PinnedBuffer(sizeof(WeightPiece));
    tally_ = DeviceBuffer(sizeof(PieceTally));
    fill_now(tally_.data(), std::byte{0}, tally_.bytes());
  }

  WeightPiece run(void (*kernel)(StreamView, const WeightBatch&), const WeightPiece& task) {
    WeightPiece& piece = *table_.as<WeightPiece>() = task;
    kernel({}, {&piece, tally_.as<PieceTally>(), 1, task.bytes});
    check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
    return piece;
  }

  /// Returns the code of the update, or nothing if it has none.
  Octets pack(const Update& update, Search search = Search::Compare, std::size_t skew = 0) {
    const std::size_t bytes = update.now.size();
    Exact input(update.now, skew), share(update.before), output(Octets(bytes), skew);
    Exact message{Octets((bytes + 15) / 16 * 16)}, collected{Octets((bytes + 15) / 16 * 16)};
    Exact hashes(Octets(WeightPiece::tiles_of(bytes) * sizeof(Hash)));
    WeightPiece task{.input = share.data(),
                     .message = message.data(),
                     .bytes = static_cast<std::uint32_t>(bytes)};
    if (search == Search::Hashes) {  // They say which tiles to compare.
      task.hashes = reinterpret_cast<Hash*>(hashes.data());
      run(pack_changes, task);
      task.input = input.data();
      task.search = search;
      task.tiles = run(pack_changes, task).tiles;
      task.hashes = nullptr;
    }
    task.input = input.data();
    task.before = task.share = share.data();
    task.output = output.data();
    task.code = collected.data();
    task.search = Search::Compare;
    const std::size_t length = run(pack_changes, task).message_bytes;
    EXPECT_TRUE(share.read() == update.now);
    EXPECT_TRUE(output.read() == update.now);
    EXPECT_LT(length, bytes);
    Octets code = message.read();
    code.resize(length);
    if (search == Search::Hashes && length > 0) {
      EXPECT_TRUE(std::ranges::equal(tiles_changed_by(code, bytes).words, task.tiles.words));
    }
    return code;
  }

  /// Checks that the weights are right if the kernel says so, and returns what it says.
  Verdict unpack(const Update& update, const Octets& code, std::size_t skew = 0) {
    const std::size_t bytes = update.now.size();
    Exact message(code), share(update.before), output(Octets(bytes), skew), outbox{Octets(bytes)};
    const Verdict verdict =
        run(unpack_changes, {.before = share.data(),
                             .share = share.data(),
                             .output = output.data(),
                             .outbox = outbox.data(),
                             .message = message.data(),
                             .bytes = static_cast<std::uint32_t>(bytes),
                             .message_bytes = static_cast<std::uint32_t>(code.size())})
            .verdict;
    const Octets kept = share.read();  // Whatever the code holds, only its tiles have changed.
    const TileSet changed = tiles_changed_by(code, bytes);
    for (std::size_t at = 0; at < bytes; at += kTile)
      EXPECT_TRUE(changed.has(at / kTile) ||
                  std::memcmp(&kept[at], &update.before[at], std::min(kTile, bytes - at)) == 0);
    if (verdict != Verdict::Right) return verdict;
    for (Exact* const copy : {&share, &output, &outbox}) EXPECT_TRUE(copy->read() == update.now);
    return verdict;
  }

 private:
  PinnedBuffer table_;
  DeviceBuffer tally_;
};

/// Returns an update in which each `step`th value of type T goes from one odd value to another.
template <class T>
Update between_values(std::size_t bytes, const std::vector<T>& values, std::size_t step) {
  Update update = update_of(bytes, 0);
  for (std::size_t at = 0, i = 0; at + sizeof(T) <= bytes; at += step * sizeof(T), ++i) {
    std::memcpy(&update.before[at], &values[i % values.size()], sizeof(T));
    std::memcpy(&update.now[at], &values[i / values.size() % values.size()], sizeof(T));
  }
  return update;
}

/// Returns updates that together take every way through the kernels.
std::map<std::string, Update> updates_of(std::size_t bytes) {
  std::map<std::string, Update> all;
  for (const float size : {0.0f, 1e-6f, 1e-4f, 1e-3f})
    all["bf16 by " + std::to_string(size)] = update_of(bytes, size);
  for (const float size : {1e-9f, 1e-5f})
    all["fp32 by " + std::to_string(size)] = update_of(bytes, size, false);
  all["zeros and NaNs of bf16"] =
      between_values<std::uint16_t>(bytes, {0, 0x8000, 0x7fc0, 0xffff, 0x7f80, 1}, 7);
  Update& wide = all["zeros and NaNs of fp32"] = update_of(bytes, 1e-7f, false);
  const Update odd = between_values<std::uint32_t>(bytes, {0, 1u << 31, ~0u, 0x7fc00000, 1}, 37);
  for (std::size_t at = 0; at + 4 <= bytes; at += 37 * 4) {
    std::memcpy(&wide.before[at], &odd.before[at], 4);
    std::memcpy(&wide.now[at], &odd.now[at], 4);
  }
  (all["only the last bit"] = update_of(bytes, 0)).now.back() ^= std::byte{0x80};
  Update& noisy = all["noise at the end"] = update_of(bytes, 1e-6f);
  std::mt19937 random(2);
  for (std::size_t at = bytes - std::min(bytes / 2, kTile + 99); at < bytes; ++at)
    noisy.now[at] = static_cast<std::byte>(random());
  return all;
}

TEST_F(ChangeKernels, KeepEveryBitAtAnyLengthAndAlignment) {
  std::size_t turn = 0;
  for (const std::size_t bytes : {std::size_t{1001}, kTile, kTile + 1, 5 * kTile - 6}) {
    for (const auto& [name, update] : updates_of(bytes)) {
      const std::size_t skew = std::array<std::size_t, 3>{0, 2, 7}[++turn % 3];
      SCOPED_TRACE(name + ", " + std::to_string(bytes) + " bytes, skew " + std::to_string(skew));
      const Octets code = pack(update, Search::Compare, skew);
      EXPECT_EQ(code.size() == sizeof(Hash), update.before == update.now);
      EXPECT_EQ(unpack(update, code, skew), Verdict::Right);
      const Octets by_hashes = pack(update, Search::Hashes);
      EXPECT_EQ(by_hashes.size(), code.size());
      EXPECT_EQ(unpack(update, by_hashes), Verdict::Right);
    }
  }
}

TEST_F(ChangeKernels, KeepEveryBitOfAFullPiece) {
  const Update update = update_of(compressors::changes::kPieceBytes, 3e-5f);
  EXPECT_EQ(unpack(update, pack(update, Search::Hashes)), Verdict::Right);
}

TEST_F(ChangeKernels, MakeNoCodeThatIsAsLongAsItsPiece) {
  std::mt19937 random(3);
  for (const std::size_t bytes : {std::size_t{1}, sizeof(Hash), sizeof(Hash) + 5, 3 * kTile + 2}) {
    Update update = update_of(bytes, 0);
    EXPECT_EQ(pack(update).size(), bytes > sizeof(Hash) ? sizeof(Hash) : 0) << bytes;
    for (std::byte& byte : update.now) byte ^= static_cast<std::byte>(random() | 1);
    EXPECT_TRUE(pack(update).empty()) << bytes;
  }
}

TEST_F(ChangeKernels, NoticeAWrongCopyAtEitherEnd) {
  const Update update = update_of(3 * kTile, 1e-5f);
  for (const std::size_t at : {std::size_t{0}, kTile + 77, 3 * kTile - 1}) {
    Update damaged = update;
    damaged.before[at] ^= std::byte{4};
    EXPECT_EQ(unpack(damaged, pack(update)), Verdict::Wrong) << at;
    EXPECT_EQ(unpack(update, pack(damaged)), Verdict::Wrong) << at;
  }
}

TEST_F(ChangeKernels, RefuseACodeThatIsCutOffOrTooLong) {
  const Update update = update_of(2 * kTile + 100, 1e-6f);
  const Octets code = pack(update);
  for (std::size_t length = 0; length < code.size() + 9; ++length) {
    Octets other = code;
    other.resize(length);
    const Verdict expected = length == code.size()    ? Verdict::Right
                             : length == sizeof(Hash) ? Verdict::Wrong  // It says: no change.
                                                      : Verdict::Malformed;
    EXPECT_EQ(unpack(update, other), expected) << length;
  }
}

/// Damages a code of `tiles`. Half of the damage hits an entry, or the first word of a tile's code.
void damage(Octets& code, std::size_t tiles, std::mt19937& random) {
  std::vector<std::uint32_t> words(code.size() / 4);
  std::memcpy(words.data(), code.data(), code.size());
  const auto draw = [&] { return static_cast<std::uint32_t>(random()); };
  for (std::uint32_t left = 1 + draw() % 3; left > 0; --left) {
    const std::size_t entry = (4 + draw() % tiles) % words.size();
    const std::array<std::size_t, 4> places{entry, words[entry] & 0x3ffff, draw(), draw()};
    const std::size_t at = places[draw() % 4] % words.size(), other = draw() % words.size();
    const auto run = std::span(words).subspan(at).first(draw() % (words.size() - at) % 70);
    switch (draw() % 7) {
      case 0:
        words[at] = draw();
        break;
      case 1:
        std::ranges::fill(run, draw() % 2 == 0 ? 0u : ~0u);
        break;
      case 2:
        std::ranges::generate(run, draw);
        break;
      case 3:
        std::swap(words[at], words[other]);
        break;
      case 4:
        words[at] = std::rotl(words[at], 1 + static_cast<int>(draw() % 31));
        break;
      default:
        words[at] ^= 1u << draw() % 32;
    }
  }
  std::memcpy(code.data(), words.data(), code.size());
}

TEST_F(ChangeKernels, NeverCallAWrongPieceRightWhateverTheMessageHolds) {
  const int seed = ::testing::UnitTest::GetInstance()->random_seed();
  std::mt19937 random(::testing::GTEST_FLAG(shuffle) ? static_cast<unsigned>(seed) : 1u);
  std::map<Verdict, int> verdicts;
  for (const std::size_t bytes : {kTile, 2 * kTile + 1234}) {
    for (const auto& [name, update] : updates_of(bytes)) {
      const Octets code = pack(update);
      for (int round = 0; round < sized(100, 150); ++round) {
        SCOPED_TRACE(name + ", " + std::to_string(bytes) + " bytes, " + std::to_string(round));
        Octets damaged = code;
        damage(damaged, WeightPiece::tiles_of(bytes), random);
        ++verdicts[unpack(update, damaged)];
      }
      EXPECT_EQ(unpack(update, code), Verdict::Right) << name << ": the damage has left traces";
    }
  }
  EXPECT_EQ(verdicts[Verdict::Unknown], 0);
  EXPECT_GT(verdicts[Verdict::Wrong], 200);
  EXPECT_GT(verdicts[Verdict::Malformed], 200);
}

}  // namespace
}  // namespace tersum::gpu::test::of_changes
