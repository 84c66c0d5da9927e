// Every method of the registry, with and without error feedback; and feedback where no cache helps.
#include <cstring>
#include <memory>
#include <random>

#include "components/component.hpp"
#include "compressors/spec.hpp"
#include "tersum/compressor.hpp"

namespace tersum::bench {
namespace {

/// One method, its state, and a payload.
struct Coder {
  explicit Coder(std::shared_ptr<const Compressor> method, std::span<const float> all = gradient())
      : compressor(std::move(method)),
        input(all),
        state(compressor->make_state(input.size())),
        payload(compressor->max_payload_bytes(input.size())) {
    encode();
  }

  void encode() {
    sent = compressor->compress(input, context, state.get(), payload);
    if (state) state->commit();
    ++context.step;
  }
  std::span<const std::byte> bytes() const { return {payload.data(), sent}; }
  /// Of the last payload.
  SliceContext last() const {
    SliceContext result = context;
    --result.step;
    return result;
  }

  std::shared_ptr<const Compressor> compressor;
  std::span<const float> input;
  std::unique_ptr<CompressorState> state;
  std::vector<std::byte> payload;
  std::size_t sent = 0;
  SliceContext context;
};

/// So many elements that none of the three arrays that feedback works on stays in a cache.
constexpr std::size_t kLarge = 25'000'000;

const std::vector<float>& large_gradient() {
  static const std::vector<float> values = [] {
    std::vector<float> numbers(kLarge);
    for (std::size_t i = 0; i < numbers.size(); ++i)  // no two parts are equal
      numbers[i] = gradient()[i % gradient().size()] * (1 + 1e-9f * static_cast<float>(i));
    return numbers;
  }();
  return values;
}

/// Feedback reads gradient and residual, and writes the next residual. A copy of half as many bytes moves
/// as many.
void add_feedback() {
  constexpr std::size_t kHalf = kLarge * 3 / 2;
  add(
      "feedback/encode/a copy that moves as many bytes",
      [] {
        return [from = std::vector<float>(kHalf, 1.0f), to = std::vector<float>(kHalf)]() mutable {
          std::memcpy(to.data(), from.data(), from.size() * sizeof(float));
        };
      },
      1);
  for (const char* spec :
       {"fp16+ef", "bf16+ef", "fp8+ef", "mxfp8+ef", "mxfp4+ef", "qint:bits=8+ef", "qint:bits=4+ef",
        "qint:bits=2+ef", "sign+ef", "onebit+ef", "nvfp4+ef", "3lc+ef", "natural+ef", "nuqsgd+ef",
        "qsgd:coding=fixed+ef", "qsgd+ef", "ecq", "topk:ratio=0.01", "topk:ratio=0.01+ef"})
    add(
        std::string("feedback/encode/") + spec,
        [=] {
          return [coder = Coder(make_compressor(spec), large_gradient())]() mutable {
            coder.encode();
          };
        },
        1);
}

}  // namespace

const std::vector<float>& gradient() {
  static const std::vector<float> values = [] {
    std::mt19937 generator(1);
    std::normal_distribution<float> draw(0.0f, 1e-3f);
    std::vector<float> numbers(kGradientBytes / sizeof(float));
    for (float& number : numbers) number = draw(generator);
    return numbers;
  }();
  return values;
}

std::vector<std::string> compressor_specs() {
  std::vector<std::string> specs;
  for (const CompressorEntry& entry : compressor_entries()) {
    specs.push_back(entry.name);
    try {
      make_compressor(entry.name + "+ef");
      specs.push_back(entry.name + "+ef");
    } catch (const Error&) {  // says why it makes no sense
    }
  }
  return specs;
}

void add_compressors() {
  std::vector<std::string> specs = compressor_specs();
  specs.emplace_back("qint:bits=4,block=64");  // what lean is held against
  specs.insert(specs.end(), {"lean:bits=2", "lean:bits=1"});
  for (const std::string& spec : specs) {
    const auto compressor = make_compressor(spec);
    // compress() has no shape, so it would only copy. exchange/step times these methods.
    if (compressors::needs_of(compressor->traits().name).find("shape") != std::string::npos)
      continue;
    add("compressors/encode/" + spec,
        [=] { return [coder = Coder(compressor)]() mutable { coder.encode(); }; });
    add("compressors/decode/" + spec, [=] {
      return [coder = Coder(compressor), output = gradient()]() mutable {
        coder.compressor->decompress(coder.bytes(), coder.last(), output);
      };
    });
    add("compressors/decode-add/" + spec, [=] {
      return [coder = Coder(compressor), sum = gradient()]() mutable {
        coder.compressor->decompress_add(coder.bytes(), coder.last(), 0.5f, sum);
      };
    });
  }
  add_feedback();
}

}  // namespace tersum::bench
