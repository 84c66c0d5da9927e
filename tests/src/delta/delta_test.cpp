// All-gathers that remember: the code of a piece, and calls between hosts.
#include <hwy/highway.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <random>

#include "src/api/c_api.hpp"
#include "src/delta/coder.hpp"
#include "src/delta/differences.hpp"
#include "src/delta/memory.hpp"
#include "src/delta/pages.hpp"
#include "src/session/host.hpp"
#include "src/support.hpp"

namespace tersum::test {
namespace {

using Bytes = std::vector<std::byte>;
using delta::kPieceBytes;

Bytes random_bytes(std::size_t size, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  Bytes bytes(size + 8);
  for (std::size_t i = 0; i < size; i += 8) {
    const std::uint64_t word = random();
    std::memcpy(&bytes[i], &word, sizeof(word));
  }
  bytes.resize(size);
  return bytes;
}

/// Moves about one word in `rarity` to a neighbour, as a small step does.
void nudge(Bytes& bytes, std::size_t rarity, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  for (std::size_t i = 0; i < bytes.size(); i += 2 * (1 + random() % (2 * rarity - 1)))
    bytes[i] = static_cast<std::byte>(std::to_integer<int>(bytes[i]) + (random() % 2 ? 1 : -1));
}

class DeltaCode : public ::testing::Test {
 protected:
  /// Empty if the piece travels whole.
  Bytes code_of(const Bytes& now, Bytes copy) {
    Bytes code(now.size());
    code.resize(coder_.encode(now, copy.data(), code.data()));
    EXPECT_TRUE(copy == now);
    return code;
  }

  Bytes room_ = Bytes(delta::Coder::room_for(kPieceBytes));
  delta::Coder coder_{room_};
};

TEST(DeltaDifferences, AreAMaskAndFoldedSteps) {
  const std::vector<std::uint16_t> before{5, 5, 5, 0x0000, 0xffff}, now{5, 6, 4, 0x8000, 0x0100};
  auto copy = before;
  std::uint64_t mask = 0;
  std::vector<std::uint8_t> low(64), high(64);
  const delta::Differences found{&mask, low.data(), high.data()};
  ASSERT_EQ(delta::find_differences(std::as_bytes(std::span(now)),
                                    reinterpret_cast<std::byte*>(copy.data()), found),
            4u);
  EXPECT_EQ(mask, 0b11110u);
  EXPECT_EQ(std::vector(low.begin(), low.begin() + 4), (std::vector<std::uint8_t>{2, 1, 255, 2}));
  EXPECT_EQ(std::vector(high.begin(), high.begin() + 4), (std::vector<std::uint8_t>{0, 0, 255, 2}));
  copy = before;
  delta::apply_differences(found, std::as_writable_bytes(std::span(copy)));
  EXPECT_EQ(copy, now);
}

TEST_F(DeltaCode, OfAnUnchangedPieceIsItsHash) {
  const Bytes zeros(100), longer(101), piece = random_bytes(100, 1);
  EXPECT_EQ(code_of(piece, piece).size(), 16u);
  EXPECT_NE(code_of(piece, piece), code_of(zeros, zeros));
  EXPECT_NE(code_of(longer, longer), code_of(zeros, zeros));
}

TEST_F(DeltaCode, GivesThePieceAtEveryLengthOnEveryInstructionSet) {
  for (const auto target : hwy::SupportedAndGeneratedTargets()) {
    hwy::SetSupportedTargetsForTest(target);
    for (const std::size_t size : {255u, 256u, 257u, 1001u, 70'000u}) {
      for (const std::size_t rarity : {1u, 20u, 5000u}) {
        Bytes copy = random_bytes(size, size), now = copy;
        nudge(now, rarity, 1);
        now.back() ^= std::byte{0x80};
        const Bytes code = code_of(now, copy);
        ASSERT_FALSE(code.empty());
        Guarded piece(size);
        std::ranges::copy(code, piece.data());
        EXPECT_TRUE(
            coder_.decode(piece.view().first(code.size()), copy.data(), {piece.data(), size}));
        EXPECT_TRUE(same_bytes(piece.view(), now) && copy == now && piece.intact());
      }
    }
  }
  hwy::SetSupportedTargetsForTest(0);
}

TEST_F(DeltaCode, SpendsOneBitOnATileWithoutChanges) {
  const Bytes before = random_bytes(kPieceBytes - 3, 1);
  Bytes now = before, copy = before, piece(before.size());
  for (const std::size_t at : {std::size_t{2047}, std::size_t{2048}, std::size_t{500'000}})
    now[at] ^= std::byte{1};
  const Bytes code = code_of(now, before);
  // The first frame has the tiles' bits and their masks. Its header gives their size less 256.
  std::uint16_t size = 0;
  std::memcpy(&size, &code.at(16 + 5), sizeof(size));
  EXPECT_EQ(size + 256, 512 / 8 + 3 * 128);
  EXPECT_TRUE(coder_.decode(code, copy.data(), piece) && piece == now);
}

TEST(DeltaHash, NoticesEachBitAndWordsThatChangePlaces) {
  Bytes piece = random_bytes(77, 1);
  const auto right = delta::hash_of(piece);
  for (std::size_t bit = 0; bit < 8 * piece.size(); ++bit) {
    piece[bit / 8] ^= std::byte{1} << bit % 8;
    EXPECT_NE(delta::hash_of(piece).sum, right.sum) << bit;
    piece[bit / 8] ^= std::byte{1} << bit % 8;
  }
  std::swap_ranges(&piece[0], &piece[8], &piece[16]);
  EXPECT_NE(delta::hash_of(piece), right);
}

TEST(DeltaPages, AreNotInAForkedChild) {
  const delta::Pages pages(5000);
  const auto is_mapped = [&] { return ::msync(pages.bytes().data(), 5000, MS_ASYNC) == 0; };
  const pid_t child = ::fork();
  if (child == 0) ::_exit(is_mapped() ? 1 : 0);
  int status = -1;
  ::waitpid(child, &status, 0);
  EXPECT_EQ(status, 0);
  EXPECT_TRUE(is_mapped());
}

TEST_F(DeltaCode, IsLeftOutWhereItSavesNothing) {
  for (const std::size_t size : {1u, 16u, 17u, 5000u})
    EXPECT_TRUE(code_of(random_bytes(size, 1), random_bytes(size, 2)).empty()) << size;
}

TEST_F(DeltaCode, NeverGivesAWrongPieceWhenItIsDamaged) {
  const Bytes before = random_bytes(3001, 1);
  Bytes now = before;
  nudge(now, 20, 1);
  const Bytes code = code_of(now, before);
  const auto is_taken = [&](const Bytes& given) {
    Bytes copy = before, piece(now.size());
    bool is_right = false;
    const Status status = thrown_by([&] { is_right = coder_.decode(given, copy.data(), piece); });
    EXPECT_TRUE(status.is_ok() || status.code() == Code::Protocol);
    EXPECT_TRUE(!is_right || piece == now);
    return is_right;
  };
  EXPECT_TRUE(is_taken(code));
  for (std::size_t i = 0; i < code.size(); ++i) {
    Bytes damaged = code;
    damaged[i] ^= std::byte{1} << i % 8;
    is_taken(damaged);
    damaged = code;
    damaged.resize(i);
    EXPECT_FALSE(is_taken(damaged)) << i;
  }
}

/// Ranks on hosts, each with weights of its own.
struct Job {
  Job(const std::string& hosts, std::size_t bytes, const Config& config = quiet(),
      const std::vector<DeltaKey>& planned = {})
      : world(make_hosts(hosts, config)), gathers(hosts.size()) {
    each_rank(static_cast<int>(hosts.size()), [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      gathers[r] = DeltaGather(world[r], planned);
    });
    resize(bytes);
  }

  void resize(std::size_t bytes) {
    parts.clear();
    for (std::size_t r = 0; r < world.size(); ++r) parts.push_back(random_bytes(bytes, ++seed));
  }
  void step() {
    for (Bytes& part : parts) nudge(part, 20, ++seed);
  }
  Bytes whole() const {
    Bytes all;
    for (const Bytes& part : parts) all.insert(all.end(), part.begin(), part.end());
    return all;
  }
  std::uint64_t sum(std::uint64_t DeltaStatistics::* counter) const {
    std::uint64_t total = 0;
    for (const DeltaGather& one : gathers) total += one.statistics().*counter;
    return total;
  }

  /// Checks a call, which odd ranks make in place. Returns the bytes on all links.
  std::uint64_t gather(const std::string& key = "w") {
    const std::uint64_t before = sum(&DeltaStatistics::link_sent_bytes);
    const Bytes right = whole();
    const std::size_t bytes = parts[0].size();
    std::vector<Guarded> outputs;
    outputs.reserve(world.size());
    std::vector<Work> works;
    for (std::size_t r = 0; r < world.size(); ++r) {
      std::byte* const output = outputs.emplace_back(right.size()).data();
      if (r % 2 == 1) std::ranges::copy(parts[r], output + r * bytes);
      const std::byte* const input = r % 2 == 1 ? output + r * bytes : parts[r].data();
      works.push_back(gathers[r].all_gather(key, input, output, bytes));
    }
    for (std::size_t r = 0; r < world.size(); ++r) {
      EXPECT_TRUE(succeeds(works[r]));
      EXPECT_TRUE(same_bytes(outputs[r].view(), right) && outputs[r].intact()) << "rank " << r;
    }
    return sum(&DeltaStatistics::link_sent_bytes) - before;
  }

  std::span<std::byte> copies_of(std::size_t rank) const {
    return gathers[rank].memory()->copies_of("w", parts[0].size())->parts;
  }

  World world;
  std::vector<DeltaGather> gathers;
  std::vector<Bytes> parts;
  std::uint64_t seed = 0;
};

TEST(DeltaGather, SendsChangesOnceForEachHostWhichKeepsOneCopy) {
  constexpr std::size_t kBytes = kPieceBytes + 1001;
  for (const auto& [hosts, count] :
       {std::pair<std::string, std::size_t>{"ab", 2}, {"aabb", 2}, {"abacb", 3}}) {
    SCOPED_TRACE(hosts);
    Job job(hosts, kBytes);
    const std::size_t crossings = hosts.size() * (count - 1);
    EXPECT_EQ(job.gather(), crossings * (kBytes + 1));
    EXPECT_EQ(job.gather(), crossings * (2 * 16 + 1));
    job.step();
    EXPECT_LT(job.gather(), crossings * kBytes / 30);
    job.resize(kBytes);  // as after a checkpoint of another model
    EXPECT_EQ(job.gather(), crossings * (kBytes + 1));
    EXPECT_EQ(job.gather(), crossings * (2 * 16 + 1));
    std::size_t kept = 0;
    for (std::size_t r = 0; r < hosts.size(); ++r)
      if (hosts[r] == 'a') kept += job.copies_of(r).size();
    EXPECT_EQ(kept, hosts.size() * kBytes);
    EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
  }
}

TEST(DeltaGather, KeepsNothingInsideOneHost) {
  Job job("aaa", 100'001);
  EXPECT_EQ(job.gather() + job.gather(), 0u);
  EXPECT_EQ(job.sum(&DeltaStatistics::remembered_bytes), 0u);
}

TEST(DeltaGather, AKeyMayChangeItsLength) {
  Job job("aab", 0);
  for (const std::size_t bytes : {5000u, 0u, 1u, 17u, 5000u}) {
    job.resize(bytes);
    for (int call = 0; call < 3; ++call, job.step()) job.gather();
    EXPECT_EQ(job.gathers[2].statistics().remembered_bytes, 3 * bytes);
  }
}

TEST(DeltaGather, MendsAFlippedBitInAnyCopy) {
  constexpr std::size_t kBytes = kPieceBytes + 1001;
  Job job("aabb", kBytes);
  job.gather();
  std::uint64_t flips = 0;
  for (const bool moves : {false, true}) {
    for (const std::size_t at : {std::size_t{7}, kBytes - 1, kBytes + 7, 2 * kBytes - 1}) {
      job.copies_of(flips % 4)[at] ^= std::byte{4};  // its own part, then another rank's
      if (moves) job.step();
      EXPECT_LT(job.gather(), kPieceBytes + kPieceBytes / 4);
      EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), ++flips);
      EXPECT_EQ(job.gather(), 4u * (2 * 16 + 1));
    }
  }
}

TEST(DeltaGather, MendsInALaterRoundWithSeveralThreads) {
  constexpr std::size_t kBytes = 17 * kPieceBytes + 1;
  Config config = quiet();
  config.threads = 3;
  Job job("ab", kBytes, config);
  job.gather();
  job.copies_of(1)[kBytes + 16 * kPieceBytes] ^= std::byte{4};
  job.step();
  EXPECT_LT(job.gather(), 3 * kPieceBytes);
  EXPECT_EQ(job.gathers[1].statistics().mended_pieces, 1u);
}

TEST(DeltaGather, MendsAFlippedBitThatHidesAChangeFromItsOwner) {
  Job job("ab", 1000);
  job.gather();
  job.copies_of(0)[10] = job.parts[0][10] ^= std::byte{1};
  job.gather();
  EXPECT_EQ(job.gathers[1].statistics().mended_pieces, 1u);
}

TEST(DeltaGather, PendingCallsOfOneKeyTakeTurns) {
  Job job("abb", 200'000);
  std::vector<Bytes> rights;
  for (int call = 0; call < 4; ++call, job.step()) rights.push_back(job.whole());
  std::vector<Bytes> outputs(12, Bytes(600'000));
  std::vector<Work> works;
  for (std::size_t i = 0; i < outputs.size(); ++i)  // each rank is four calls ahead of the next
    works.push_back(job.gathers[i / 4].all_gather("w", &rights[i % 4][i / 4 * 200'000],
                                                  outputs[i].data(), 200'000));
  for (std::size_t i = 0; i < outputs.size(); ++i)
    EXPECT_TRUE(succeeds(works[i]) && outputs[i] == rights[i % 4]) << i;
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
  EXPECT_LT(job.sum(&DeltaStatistics::link_sent_bytes), 700'000u);
}

TEST(DeltaGather, GoesOnAfterAFailedCallThatLeavesTheCopiesDifferent) {
  Config config = quiet();
  config.delta_bytes = 25'000;
  Job job("ab", 5000, config);
  job.gather();
  job.step();
  std::vector<Bytes> outputs(2, Bytes(10'000));
  const Work first = job.gathers[0].all_gather("w", job.parts[0].data(), outputs[0].data(), 5000);
  const Work other = job.gathers[1].all_gather("v", job.parts[1].data(), outputs[1].data(), 5000);
  for (const Work& work : {first, other}) {
    EXPECT_EQ(outcome(work).code(), Code::Mismatch);
    EXPECT_NE(work.status().message().find("the keys differ"), std::string::npos);
  }
  for (const char* key : {"w", "u", "u", "v", "v", "w"}) {  // only rank 0 has room for "u"
    job.step();
    job.gather(key);
  }
  EXPECT_LE(job.gather("u"), 2u * 5001);
  EXPECT_EQ(job.gather("w"), 2u * 17);
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
}

TEST(DeltaGather, RemembersWhatFitsOnTheSmallestHostAndSaysSo) {
  std::vector<Config> configs(2);
  configs[0].host_id = "a";
  configs[1].host_id = "b";
  configs[1].delta_bytes = 25'000;
  Job job("ab", 5000);
  job.world = make_local_world(configs);
  ::testing::internal::CaptureStderr();
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    job.gathers[r] = DeltaGather(job.world[r], {{"a", 10'000}, {"b", 20'000}, {"c", 10'000}});
  });
  const std::string log = ::testing::internal::GetCapturedStderr();
  EXPECT_NE(
      log.find("25.0 kB for the weight cache; a copy of the weights takes 40.0 kB, so 1 of 3"),
      std::string::npos)
      << log;
  for (const char* key : {"unplanned", "b", "c", "a"}) job.gather(key);
  for (const char* key : {"unplanned", "b"}) EXPECT_EQ(job.gather(key), 2u * 5001);
  for (const char* key : {"a", "c"}) EXPECT_EQ(job.gather(key), 2u * 17);
  EXPECT_EQ(job.sum(&DeltaStatistics::remembered_bytes), 2u * 20'000);
}

TEST(DeltaGather, RefusesWhatItCannotDo) {
  Job job("ab", 100);
  Bytes output(200);
  const auto code_of = [&](const DeltaGather& gather, const void* input, std::size_t bytes) {
    return thrown_by([&] { gather.all_gather("w", input, output.data(), bytes); }).code();
  };
  EXPECT_EQ(code_of(job.gathers[0], nullptr, 100), Code::InvalidArgument);
  EXPECT_EQ(code_of(job.gathers[0], &output[100], 100), Code::InvalidArgument);
  EXPECT_EQ(code_of(job.gathers[0], output.data(), ~std::size_t{0}), Code::InvalidArgument);
  EXPECT_EQ(code_of({}, output.data(), 100), Code::InvalidState);
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    EXPECT_EQ(thrown_by([&] { DeltaGather(job.world[r], {{"w", 10 + r}}); }).code(),
              Code::Mismatch);
  });
}

TEST(DeltaGather, PendingCallsEndWithTheLastHandle) {
  Job job("ab", 100);
  Bytes first(200), second(200);
  const std::vector<Work> works{job.gathers[0].all_gather("w", first.data(), first.data(), 100),
                                job.gathers[0].all_gather("w", second.data(), second.data(), 100)};
  job.gathers[0] = {};
  for (const Work& work : works) EXPECT_EQ(outcome(work).code(), Code::Aborted);
}

TEST(Shares, HaveWhatIsLeftOfTheBudgetOnTheFullestHost) {
  Config config = quiet();
  config.delta_bytes = 25'000;
  World world = make_hosts("aab", config);
  each_rank(3, [&](int rank) {
    tersum_comm comm{world[static_cast<std::size_t>(rank)]};
    const auto room = [&](std::uint64_t taken) {
      std::uint64_t bytes = 1;
      EXPECT_EQ(tersum_share_room(&comm, TERSUM_DELTA_HOST, taken, &bytes), TERSUM_OK);
      return bytes;
    };
    EXPECT_EQ(room(0), 25'000u);
    EXPECT_EQ(room(rank == 2 ? 20'000 : 1000), 5000u);
    EXPECT_EQ(room(~std::uint64_t{0}), 0u);
    EXPECT_EQ(tersum_share_room(&comm, TERSUM_DELTA_HOST, 0, nullptr), TERSUM_INVALID_ARGUMENT);
  });
}

TEST(Shares, RefuseToBeEmpty) {
  tersum_share_t* share = nullptr;
  void* data = nullptr;
  EXPECT_EQ(tersum_share_create(0, &share, &data), TERSUM_INVALID_ARGUMENT);
  EXPECT_EQ(share, nullptr);
  EXPECT_EQ(tersum_share_destroy(share), TERSUM_OK);
}

TEST(FreeMemory, IsTheLeastThatTheMachineAndTheControlGroupsLeave) {
  const auto root =
      std::filesystem::path(::testing::TempDir()) / ("memory" + std::to_string(getpid()));
  const auto write = [&](const std::string& name, const std::string& text) {
    std::filesystem::create_directories((root / name).parent_path());
    std::ofstream(root / name) << text;
  };
  const auto found = [&] { return free_memory(root / "cgroup", root / "proc"); };
  write("proc/meminfo", "MemTotal:  900 kB\nMemAvailable:   500 kB\n");
  write("proc/self/cgroup", "0::/job/step\n");
  write("cgroup/job/step/memory.max", "max\n");
  EXPECT_EQ(found(), 500u * 1024);
  write("cgroup/job/memory.max", "9000\n");
  write("cgroup/job/memory.current", "7000\n");
  write("cgroup/job/memory.stat", "anon 4000\ninactive_file 1000\nactive_file 2000\n");
  EXPECT_EQ(found(), 5000u);
  write("proc/self/cgroup", "5:cpu:/\n4:memory:/outside/name\n");
  write("cgroup/memory/memory.limit_in_bytes", "3000\n");
  write("cgroup/memory/memory.usage_in_bytes", "2500\n");
  write("cgroup/memory/memory.stat", "inactive_file 1\ntotal_inactive_file 200\n");
  EXPECT_EQ(found(), 700u);
  std::filesystem::remove_all(root);
}

}  // namespace
}  // namespace tersum::test
