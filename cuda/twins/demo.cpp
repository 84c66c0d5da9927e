// Only messages visit host memory, where those of other ranks are checked.
#include "cuda/twins/demo.hpp"

#include <array>
#include <vector>

#include "cuda/twins/room.hpp"

namespace tersum::gpu::twins {
namespace {

using compressors::demo::Cosines;
using compressors::demo::Tiles;

class Demo final : public RoundsTwin {
 public:
  explicit Demo(const compressors::demo::Options& options) : options_(options) {}

  std::size_t arrays() const override { return 1; }
  /// The cosines of every size of a side.
  std::span<const std::byte> constants() const override {
    static const std::vector<Cosines> all = [] {
      std::vector<Cosines> tables;
      for (std::size_t size = 0; size <= compressors::demo::kSide; ++size)
        tables.push_back(compressors::demo::cosines_of(size));
      return tables;
    }();
    return std::as_bytes(std::span(all));
  }
  RoomSize room(std::span<const std::size_t> shape, int ranks) const override {
    const Tiles tiles(shape, options_.k);
    const std::size_t both = static_cast<std::size_t>(ranks) * aligned(tiles.bytes());
    return {both + 3 * sizeof(Cosines) + aligned(tiles.rows * tiles.columns * sizeof(float)) +
                aligned(tiles.entries() * kChosenBytes) + aligned(sizeof(std::uint32_t)),
            both};
  }

  Rounds exchange(DeviceContribution part) const override {
    const Tiles tiles(part.shape, options_.k);
    const DemoRoom room{tiles,
                        pick_cosines(part, tiles),
                        part.sum.data(),
                        take<float>(part.device_room, part.sum.size()),
                        take<std::byte>(part.device_room, tiles.entries() * kChosenBytes),
                        take<std::uint32_t>(part.device_room, 1)};
    const std::size_t stride = aligned(tiles.bytes());
    const auto place = [stride](int rank) { return static_cast<std::size_t>(rank) * stride; };
    const Mirror<std::uint8_t> box(part, place(part.ranks));
    const auto message = [&](int rank) {
      return std::as_writable_bytes(box.host.subspan(place(rank), tiles.bytes()));
    };
    std::uint8_t* const own = box.device + place(part.rank);
    demo_encode(part.stream, room, options_, part.input.data(), part.arrays, own);
    copy(part.stream, message(part.rank).data(), own, tiles.bytes());

    std::vector<Messages::Out> out;
    std::vector<Messages::In> in;
    for (int d = 1; d < part.ranks; ++d) {  // as Mail::gather()
      const int from = (part.rank + part.ranks - d) % part.ranks;
      out.push_back({(part.rank + d) % part.ranks, message(part.rank)});
      in.push_back({from, message(from)});
    }
    co_yield Messages{out, in};
    for (const Messages::In& one : in) compressors::demo::check(tiles, one.bytes, one.from);
    box.send();
    demo_decode(part.stream, room, box.device, stride, part.ranks, options_.over_senders);
  }

 private:
  static const Cosines* pick_cosines(DeviceContribution& part, const Tiles& tiles) {
    using compressors::demo::kSide;
    const std::array sizes{kSide, tiles.rows % kSide, tiles.columns % kSide};
    auto* const cosines = take<Cosines>(part.device_room, sizes.size());
    for (std::size_t i = 0; i < sizes.size(); ++i)
      copy(part.stream, cosines + i, part.constants + sizes[i] * sizeof(Cosines), sizeof(Cosines));
    return cosines;
  }

  compressors::demo::Options options_;
};

}  // namespace

std::unique_ptr<RoundsTwin> make_demo(const Recipe& recipe) {
  return std::make_unique<Demo>(recipe.transform);
}

}  // namespace tersum::gpu::twins
