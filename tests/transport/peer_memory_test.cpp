// Reading offers from another process's memory; here both are this one.
#include "transport/ucx/peer_memory.hpp"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstring>
#include <vector>

#include "transport/base/copy.hpp"
#include "transport/ucx/outbox.hpp"

namespace tersum::transport {
namespace {

std::uint64_t address_of(const void* data) {
  return reinterpret_cast<std::uint64_t>(data);
}

TEST(Outbox, KeepsASlotUntilAllItsReadersAreDone) {
  Outbox outbox;
  const Slots seen = Slots::of(this_process().pid, outbox.address());
  std::vector<std::byte> first(Slots::kBytes, std::byte{1}), other(100, std::byte{2});
  const std::uint64_t slot = outbox.put({}, first);
  EXPECT_EQ(outbox.put({}, first), slot);
  outbox.release(slot);
  for (std::uint64_t hop = 1; hop < Slots::kCount; ++hop)
    EXPECT_NE(outbox.put({.hop = hop}, other), 0u);
  EXPECT_EQ(outbox.put({}, other), 0u);
  ASSERT_NE(seen.find(slot, first.size()), nullptr);
  EXPECT_EQ(*seen.find(slot, first.size()), std::byte{1});
  for (const std::byte value : {std::byte{3}, std::byte{4}}) {  // the same buffer, but new bytes
    outbox.release(slot);
    other[0] = value;
    EXPECT_EQ(outbox.put({}, other), slot);
    EXPECT_EQ(*seen.find(slot, 1), value);
  }
}

TEST(Outbox, SendsWhatWasWrittenIntoItsNextRoom) {
  Outbox outbox;
  const Slots seen = Slots::of(this_process().pid, outbox.address());
  EXPECT_EQ(outbox.next_room(Slots::kBytes + 1), nullptr);
  for (std::uint64_t hop = 0; hop < Slots::kCount; ++hop) {
    const std::span room(outbox.next_room(100), 100);
    room[99] = static_cast<std::byte>(hop);
    const std::uint64_t slot = outbox.put({.hop = hop}, room);
    EXPECT_EQ(outbox.put({.hop = hop}, room), slot);  // for a second rank
    EXPECT_EQ(seen.find(slot, 100)[99], static_cast<std::byte>(hop));
    EXPECT_NE(outbox.next_room(100), room.data());
  }
  EXPECT_EQ(outbox.next_room(100), nullptr);
}

TEST(ColdCopy, TakesAnyLengthAndPlace) {
  std::vector<std::byte> from(400);
  for (std::size_t i = 0; i < from.size(); ++i) from[i] = static_cast<std::byte>(i % 251 + 1);
  for (std::size_t first = 0; first < 70; ++first)
    for (const std::size_t bytes : {0u, 1u, 63u, 64u, 65u, 128u, 300u}) {
      std::vector<std::byte> to(from.size()), expected(from.size());
      std::copy_n(&from[3], bytes, &expected[first]);
      copy_cold(&from[3], &to[first], bytes);
      ASSERT_EQ(to, expected) << first << " " << bytes;
    }
}

TEST(Outbox, CopiesABufferAnewThatItsOwnerHasGotBack) {
  Outbox outbox;
  const std::vector<std::byte> bytes(10);
  const std::uint64_t slot = outbox.put({}, bytes);
  outbox.abandon();
  EXPECT_NE(outbox.put({}, bytes), slot);
}

TEST(Outbox, ShowsNothingBeyondItsSlotsNorAnotherOne) {
  Outbox outbox, another;
  EXPECT_EQ(outbox.put({}, std::vector<std::byte>(Slots::kBytes + 1)), 0u);
  const Slots seen = Slots::of(this_process().pid, outbox.address());
  EXPECT_EQ(seen.find(0, 1), nullptr);
  EXPECT_EQ(seen.find(Slots::kCount + 1, 1), nullptr);
  EXPECT_EQ(seen.find(1, Slots::kBytes + 1), nullptr);
  const OutboxAddress mixed{another.address().descriptor, outbox.address().inode};
  EXPECT_EQ(Slots::of(this_process().pid, mixed).find(1, 1), nullptr);
}

TEST(PeerMemory, IsReadableForWhomTheProofSaysSo) {
  const MemoryProof proof = open_memory();
  EXPECT_TRUE(can_read(this_process(), proof));
  EXPECT_FALSE(can_read(this_process(), {proof.address, proof.value + 1}));
  EXPECT_FALSE(can_read(this_process(), {8, proof.value}));
  ProcessIdentity elsewhere = this_process();
  ++elsewhere.host;
  EXPECT_FALSE(can_read(elsewhere, proof));
}

TEST(PeerMemory, GivesBytesOnlyWhileTheirOwnerHoldsThem) {
  const std::vector<std::byte> bytes(1000, std::byte{7});
  std::uint64_t held = 5;
  const Offer offer{address_of(bytes.data()), bytes.size(), 5, address_of(&held)};
  std::vector<std::byte> read(900);
  ASSERT_TRUE(read_offered(this_process(), offer, 100, read));
  EXPECT_EQ(read, std::vector<std::byte>(900, std::byte{7}));
  held = 0;
  EXPECT_FALSE(read_offered(this_process(), offer, 100, read));
}

TEST(PeerMemory, IsGoneWithItsPagesAndItsProcess) {
  const std::size_t page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
  void* const pages = ::mmap(nullptr, page, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  ASSERT_NE(pages, MAP_FAILED);
  std::uint64_t held = 5;
  const Offer offer{address_of(pages), page, 5, address_of(&held)};
  std::vector<std::byte> read(page);
  ASSERT_TRUE(read_offered(this_process(), offer, 0, read));
  ASSERT_EQ(::munmap(pages, page), 0);
  EXPECT_FALSE(read_offered(this_process(), offer, 0, read));

  const pid_t child = ::fork();
  if (child == 0) ::_exit(0);
  ASSERT_EQ(::waitpid(child, nullptr, 0), child);
  ProcessIdentity ended = this_process();
  ended.pid = child;
  EXPECT_FALSE(read_offered(ended, offer, 0, read));
}

}  // namespace
}  // namespace tersum::transport
