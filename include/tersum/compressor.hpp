// Compressor: the interface of a compression method. See docs/design/adding-a-compressor.md.
#pragma once

#if __cplusplus <= 201703L
#error "Tersum needs C++20: compile with -std=c++20."
#endif

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/error.hpp"
#include "tersum/types.hpp"
#include "tersum/version.hpp"

namespace tersum {

/// What is known of the error. C(x) is what decoding gives for x.
enum class Bias : std::uint8_t {
  /// E[C(x)] = x.
  Unbiased,
  /// ||C(x) - x||^2 <= (1 - delta) ||x||^2 with delta > 0. Converges with error feedback.
  Contractive,
  Neither,
};

/// How the payloads of all ranks become one result.
enum class Aggregation : std::uint8_t {
  /// Payloads can be added without decoding. An all-reduce sums them.
  Linear,
  /// Each rank owns a shard: it decodes and adds all payloads of it, and encodes the sum again. An
  /// all-gather brings the sums to all ranks.
  Recompress,
  /// An all-gather brings all payloads to all ranks, which decode and add them in rank order.
  SparseMerge,
  /// The method says what the ranks do, round by round: it is a RoundsCompressor (rounds.hpp).
  Rounds,
};

/// Properties of a method with its parameters. The conformance suite tests every one of them.
struct CompressorTraits {
  /// Name in specs: "topk".
  std::string_view name;
  /// Number of the method in every payload header. Never used for another method.
  std::uint16_t wire_id = 0;
  /// Version of the payload's layout, in every payload header.
  std::uint8_t wire_version = 1;
  Bias bias = Bias::Neither;
  Aggregation aggregation = Aggregation::Recompress;
  /// A gradient may be cut at multiples of this many elements; that changes no result. 0: never,
  /// because the method needs the whole gradient.
  std::size_t block_count = 1;
  /// compress() always returns max_payload_bytes(count).
  bool fixed_size = true;
  /// Draws random numbers, which depend on SliceContext alone.
  bool randomised = false;
  /// Most decoded elements are exactly zero, and clear_sent() works.
  bool sparse = false;
  /// Linear only: element type of the payloads that are added.
  DType payload_dtype = DType::Float32;
  /// False refuses error feedback: errors can be as large as the gradient, so residuals would grow
  /// without bound.
  bool feeds_back = true;
  /// The state's own arrays are made of gradients, and follow their scale.
  bool keeps_gradients = false;
  /// Payloads are changes, which receive() adds to what all ranks know already. That is what the state
  /// keeps; else it keeps what is yet to be sent.
  bool sends_changes = false;
  /// In so many first steps gradients are summed as they are, and the method has nothing to do.
  std::uint64_t dense_steps = 0;
  /// The result depends on which rank has which gradient, as a vote does. So hosts never add up first.
  bool counts_ranks = false;
  /// The result is a step of an optimizer of its own, so no other method can stand in for it.
  bool defines_update = false;
  /// If not 0, the method looks at SliceContext::columns, and a matrix is cut only between tiles of
  /// so many rows. A rest of less than half a tile stays with the last one.
  std::size_t tile_rows = 0;
  /// With a state, no payload may begin inside a run of so many elements.
  std::size_t state_block = 1;
};

/// Which elements are compressed, when and by whom. Random draws depend on this alone: so runs
/// repeat, and CPUs and GPUs draw the same numbers.
struct SliceContext {
  std::uint64_t seed = 0;
  std::uint64_t step = 0;
  /// Hash of the gradient's name.
  std::uint64_t key = 0;
  /// Index of the first element in its gradient.
  std::uint64_t offset = 0;
  /// Who encodes; kReducerRank when the owner of a shard encodes the sum.
  std::uint32_t rank = 0;
  /// The length of a row if the elements are tiles of a matrix, and else 0.
  std::uint32_t columns = 0;
};
inline constexpr std::uint32_t kReducerRank = 0xffffffffu;

/// What a compressor remembers of one gradient between steps: residuals and momenta. The gradient
/// exchange owns it. commit() keeps what compress() has written since; rollback() forgets it.
class CompressorState {
 public:
  virtual ~CompressorState() = default;
  virtual void commit() noexcept = 0;
  virtual void rollback() noexcept = 0;
  /// Committed values as bytes, and back. load() throws Error InvalidArgument if they do not fit.
  virtual std::vector<std::byte> save() const = 0;
  virtual void load(std::span<const std::byte> bytes) = 0;
};

/// A compression method with its parameters. It never changes, and several threads may call it at
/// once. It works on fp32; gradients of other floating types are converted before and after.
class Compressor {
 public:
  virtual ~Compressor() = default;

  virtual const CompressorTraits& traits() const noexcept = 0;

  /// Spec with all parameters: "topk:ratio=0.01+ef". It makes an equal compressor.
  virtual std::string spec() const = 0;

  /// Largest payload of `count` elements, with its header. Holds for every count, 0 included.
  virtual std::size_t max_payload_bytes(std::size_t count) const = 0;

  /// What a payload has beyond that if SliceContext::columns is `columns`, and then the whole of it.
  virtual std::size_t column_bytes(std::size_t /*count*/, std::uint32_t /*columns*/) const {
    return 0;
  }
  std::size_t payload_room(std::size_t count, std::uint32_t columns) const {
    return max_payload_bytes(count) + column_bytes(count, columns);
  }

  /// State for a gradient of `count` elements, or null if the method remembers nothing.
  virtual std::unique_ptr<CompressorState> make_state(std::size_t /*count*/) const {
    return nullptr;
  }

  /// Encodes `input` and returns the bytes written.
  /// - `payload` has room for payload_room(input.size(), context.columns) and is aligned to 8 bytes.
  /// - `state` is that of the whole gradient; `input` begins at its element context.offset.
  /// - Calls for different parts of one gradient may run at the same time.
  /// - Must not allocate memory.
  virtual std::size_t compress(std::span<const float> input, const SliceContext& context,
                               CompressorState* state, std::span<std::byte> payload) const = 0;

  /// Decodes a payload of output.size() elements. The bytes come from the network: Error Protocol
  /// if they are no payload of this method for this count.
  virtual void decompress(std::span<const std::byte> payload, const SliceContext& context,
                          std::span<float> output) const = 0;

  /// accumulator += scale * decoded. Otherwise as decompress(). If it throws, `accumulator` is
  /// unchanged.
  virtual void decompress_add(std::span<const std::byte> payload, const SliceContext& context,
                              float scale, std::span<float> accumulator) const = 0;

  /// Sparse methods set values[i] = 0 for every element i in the payload. Others do nothing.
  virtual void clear_sent(std::span<const std::byte> /*payload*/, const SliceContext& /*context*/,
                          std::span<float> /*values*/) const {}

  /// `result`, the sum or average of what all ranks have sent of these elements, becomes what the
  /// ranks get. Methods leave it as it is, unless they send something else than gradients.
  virtual void receive(std::span<float> /*result*/, const SliceContext& /*context*/,
                       CompressorState* /*state*/) const {}

  /// Recompress only: what the owner of a shard encodes the sum with. Null: this object.
  virtual std::shared_ptr<const Compressor> reducer() const { return nullptr; }
};

/// Parameters of one method in a spec, as typed values: "ratio=0.01" is get_double("ratio", ...).
/// Error InvalidArgument names a value out of range.
class SpecParameters {
 public:
  SpecParameters(std::string method, std::map<std::string, std::string> values)
      : method_(std::move(method)), values_(std::move(values)) {}

  double get_double(const std::string& key, double default_value, double minimum, double maximum);
  std::int64_t get_integer(const std::string& key, std::int64_t default_value, std::int64_t minimum,
                           std::int64_t maximum);
  /// True if the spec gives `key`. It does not count as a get.
  bool has(const std::string& key) const { return values_.count(key) != 0; }
  /// One of `choices`.
  std::string get_choice(const std::string& key, const std::string& default_value,
                         const std::vector<std::string>& choices);
  /// Throws Error InvalidArgument for a key that no get has asked for, and names the nearest one.
  void finish() const;

 private:
  std::string method_;
  std::map<std::string, std::string> values_;
  std::vector<std::string> known_;
};

/// A method in the list of all methods.
struct CompressorEntry {
  /// Name in specs: letters, digits and '_'.
  std::string name;
  /// Unique number. Methods outside this tree take one from 0x8000 on.
  std::uint16_t wire_id;
  /// One line for tersum-info: what the method does, and its parameters.
  std::string help;
  std::function<std::shared_ptr<const Compressor>(SpecParameters&)> make;
};

/// Adds a method from outside this tree. Call it before Communicator::connect(), on all ranks.
/// Error InvalidArgument if the name or the wire id is taken. Any thread may call it.
void register_compressor(CompressorEntry entry);

/// All methods: those of Tersum, then those of TERSUM_PLUGINS and register_compressor().
std::vector<CompressorEntry> compressor_entries();

/// Makes the compressor of a spec, "method:key=value,...+decorator=value". Error InvalidArgument
/// says what is wrong, and names the right word for a typo. Letter case does not count.
std::shared_ptr<const Compressor> make_compressor(std::string_view spec);

/// Every payload starts with these 16 bytes, little-endian. They are checked before the rest is
/// decoded.
struct PayloadHeader {
  std::uint16_t wire_id;
  std::uint8_t wire_version;
  /// The method says what they mean.
  std::uint8_t flags;
  /// Bytes after the header.
  std::uint32_t body_bytes;
  /// Elements that the payload decodes to.
  std::uint64_t count;
};
static_assert(sizeof(PayloadHeader) == 16);

/// What the layouts of the types above depend on. This struct itself is the same in all releases.
struct BuiltFor {
  std::uint32_t major_version, minor_version;  ///< of Tersum's headers
  std::uint32_t string_bytes, vector_bytes;    ///< They tell C++ standard libraries apart.
};

}  // namespace tersum

/// Every plug-in exports this function, just by including this header. Tersum refuses a plug-in
/// that lacks it, or whose answer differs from the library's own.
extern "C" __attribute__((used, visibility("default"))) inline void tersum_built_for(
    tersum::BuiltFor* answer) noexcept {
  *answer = {TERSUM_VERSION_MAJOR, TERSUM_VERSION_MINOR, sizeof(std::string),
             sizeof(std::vector<std::byte>)};
}
