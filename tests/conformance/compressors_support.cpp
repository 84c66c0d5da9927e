#include "conformance/compressors_support.hpp"

#include <algorithm>
#include <cctype>
#include <mutex>

#include "out_of_tree/fixed16/fixed16.hpp"
#include "out_of_tree/threshold/threshold.hpp"

namespace tersum::test {
namespace {

// Parameters beyond the defaults, which come from the registry.
const char* const kVariants[] = {
    "topk:k=1",
    "topk:ratio=0.2",
    "topk:ratio=1",
    "randomk:k=1",
    "randomk:ratio=0.3",
    "randomk:ratio=0.3,scale=unbiased",
    "qint:bits=2",
    "qint:bits=3,block=32",
    "qint:bits=5,block=96",
    "qint:bits=6,block=2048",
    "qint:bits=7",
    "qint:bits=8,block=128",
    "qint:bits=2,block=64,rounding=stochastic",
    "qint:bits=4,rounding=stochastic",
    "qint:bits=8,block=1504,rounding=stochastic",
    "lean:bits=8",
    "lean:bits=3",
    "lean:bits=2",
    "lean:bits=1",
    "sign:block=32",
    "sign:block=4096",
    "twobit:block=2080",
    "fp8:format=e5m2,block=96",
    "nvfp4:rounding=stochastic",
    "qsgd:levels=127,norm=max,coding=fixed",
    "nuqsgd:bits=3,block=32",
    "3lc:sparsity=1.75,block=32",
    "threshold:tau=0.5",
    "wangni:ratio=0.2",
    "sidco:ratio=0.2,fit=pareto",
    "randomblock:ratio=0.3,scale=unbiased",
    "chunkedtopk:chunk=64,k=8",
    "topk:ratio=0.2|qint:bits=4",
    "randomk:ratio=0.3|fp8",
    "gaussiank:ratio=0.1|qsgd",
    "sign+hadamard",
    "qint:bits=2+hadamard=nearest",
    "onebit:block=32+hadamard=unbiased",
    "none+lossless",
    "bf16+lossless",
    "topk:ratio=0.2+lossless",
    "qint+lossless",
    "topk:ratio=0.2+ef=int8",
    "fp8+ef=int8+decay=0.5",
    "topk:ratio=0.2+ef21",
    "qint:bits=3+ef21",
    "sign+ef+warmup=3",
    "terngrad:clip=0",
    "signsgd:momentum=0.9",
    "cltk:k=1",
    "gtopk:ratio=0.2",
    "dgc:ratio=0.1,clip=1,warmup=10",
    "demo:k=700,beta=0.9,alpha=0.2,average=all",
};

bool accepted(const std::string& spec) {
  try {
    make_compressor(spec);
    return true;
  } catch (const Error&) {
    return false;
  }
}

}  // namespace

std::vector<std::string> all_specs() {
  static std::once_flag registered;
  std::call_once(registered, [] {
    register_compressor(example::threshold_entry());
    register_compressor(example::fixed16_entry());
  });
  std::vector<std::string> plain;
  for (const CompressorEntry& entry : compressor_entries()) plain.push_back(entry.name);
  plain.insert(plain.end(), std::begin(kVariants), std::end(kVariants));
  std::vector<std::string> specs;
  for (const std::string& spec : plain) {
    for (const char* decorators : {"", "+ef", "+ef+momentum=0.9"}) {
      if (*decorators == '\0' || accepted(spec + decorators)) specs.push_back(spec + decorators);
    }
  }
  return specs;
}

const std::vector<std::string>& input_kinds() {
  static const std::vector<std::string> kinds = {"gaussian",  "zeros", "ties",     "nonfinite",
                                                 "denormals", "huge",  "constant", "nan"};
  return kinds;
}

Floats make_input(const std::string& kind, std::size_t count, unsigned seed) {
  std::mt19937 generator(seed * 7919 + 17);
  if (kind == "zeros") {
    Floats x(count);
    for (std::size_t i = 0; i < count; ++i) x[i] = i % 3 == 0 ? -0.0f : 0.0f;
    return x;
  }
  if (kind == "constant") return Floats(count, 0.1f + static_cast<float>(seed));
  if (kind == "nan") return Floats(count, std::nanf("0x1234"));
  Floats x = gaussian(count, seed + 5);
  for (float& value : x) {
    const unsigned draw = static_cast<unsigned>(generator());
    if (kind == "ties") value = std::round(value * 2) / 2;
    if (kind == "denormals") value *= 1e-39f;
    if (kind == "huge") value *= 1e38f;
    if (kind != "nonfinite" || draw % 199 != 0) continue;
    const float odd[] = {kInfinity, -kInfinity, std::nanf("7"), -std::nanf("0x31")};
    value = odd[draw / 199 % 4];
  }
  return x;
}

std::vector<std::uint32_t> bits_of_sums(std::span<const float> values) {
  auto result = bits(values);
  for (std::uint32_t& word : result) {
    if ((word & 0x7fffffffu) > 0x7f800000u) word = 0x7fc00000u;
  }
  return result;
}

std::string test_name(const std::string& spec) {
  std::string name = spec;
  std::replace_if(
      name.begin(), name.end(), [](unsigned char c) { return std::isalnum(c) == 0; }, '_');
  return name;
}

}  // namespace tersum::test
