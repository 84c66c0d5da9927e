#include "src/named/terms.hpp"

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>

#include "src/collectives/compressed.hpp"
#include "src/collectives/reduce.hpp"

namespace tersum {
namespace {

constexpr std::size_t kLongestName = 64 * 1024, kMostDimensions = 64;
constexpr std::size_t kMostNamedElements = std::size_t{1} << 48;
constexpr int kKinds = static_cast<int>(NamedKind::Barrier) + 1;

std::size_t product(std::span<const std::size_t> numbers) {
  return std::accumulate(numbers.begin(), numbers.end(), std::size_t{1}, std::multiplies());
}

/// False for more elements than any memory has, be it because some lengths are 0.
bool is_possible(std::span<const std::size_t> shape) {
  std::size_t room = kMostNamedElements;
  for (const std::size_t length : shape) room /= std::max<std::size_t>(1, length);
  return room > 0;
}

bool reduces(NamedKind kind) {
  return kind == NamedKind::AllReduce || kind == NamedKind::Adasum ||
         kind == NamedKind::ReduceScatter;
}

/// True if ranks may have different numbers of rows.
bool is_ragged(NamedKind kind) {
  return kind == NamedKind::AllGather || kind == NamedKind::AllToAll;
}

std::string list(std::span<const std::size_t> numbers) {
  std::string text;
  for (const std::size_t number : numbers)
    text += (text.empty() ? "" : ", ") + std::to_string(number);
  return text;
}

std::string shape_text(const Terms& terms, const TensorTerms& tensor) {
  if (!is_ragged(terms.kind) || tensor.shape.empty())
    return std::string("[").append(list(tensor.shape)).append("]");
  const std::string rest = list(std::span(tensor.shape).subspan(1));
  return rest.empty() ? "[*]" : "[*, " + rest + "]";
}

std::string scale_text(double scale) {
  char text[32];
  std::snprintf(text, sizeof(text), "%.17g", scale);
  return text;
}

/// What must agree, each as a name and its value in words.
using Aspect = std::pair<std::string, std::function<std::string(const Terms&)>>;
const std::vector<Aspect>& aspects() {
  static const std::vector<Aspect> all{
      {"the collective", [](const Terms& terms) { return std::string(to_string(terms.kind)); }},
      {"the number of tensors",
       [](const Terms& terms) { return std::to_string(terms.tensors.size()); }},
      {"the operator",
       [](const Terms& terms) {
         return std::string(terms.kind == NamedKind::Adasum ? "adasum" : to_string(terms.op));
       }},
      {"the root", [](const Terms& terms) { return std::to_string(terms.root); }},
      {"pre_scale", [](const Terms& terms) { return scale_text(terms.pre_scale); }},
      {"post_scale", [](const Terms& terms) { return scale_text(terms.post_scale); }},
      {"the compressor",
       [](const Terms& terms) { return terms.compressor.empty() ? "none" : terms.compressor; }},
      {"the call",
       [](const Terms& terms) {
         return terms.on_device ? "for tensors on a GPU" : "for tensors in host memory";
       }},
      {"the remark", [](const Terms& terms) { return "\"" + terms.remark + "\""; }},
  };
  return all;
}

/// "3 on rank 0 and 4 on ranks 1, 2"; empty if all values are the same.
std::string spread(const std::vector<std::string>& values, const std::vector<int>& ranks) {
  std::vector<std::pair<std::string, std::vector<int>>> found;
  for (std::size_t i = 0; i < values.size(); ++i) {
    auto same = std::ranges::find(found, values[i], &decltype(found)::value_type::first);
    if (same == found.end()) same = found.insert(found.end(), {values[i], {}});
    same->second.push_back(ranks[i]);
  }
  if (found.size() < 2) return {};
  std::string text;
  for (const auto& [value, holders] : found)
    text += (text.empty() ? "" : " and ") + value + " on " + rank_list(holders);
  return text;
}

/// All that does not depend on the rank.
bool agree(const Terms& a, const Terms& b) {
  const auto same_shape = [&](const TensorTerms& x, const TensorTerms& y) {
    if (x.dtype != y.dtype || x.shape.size() != y.shape.size()) return false;
    if (x.is_compressed != y.is_compressed) return false;
    const auto skip = static_cast<std::ptrdiff_t>(is_ragged(a.kind) && !x.shape.empty());
    return std::equal(x.shape.begin() + skip, x.shape.end(), y.shape.begin() + skip);
  };
  return a.kind == b.kind && a.op == b.op && a.root == b.root && a.pre_scale == b.pre_scale &&
         a.post_scale == b.post_scale && a.remark == b.remark && a.compressor == b.compressor &&
         a.on_device == b.on_device && std::ranges::equal(a.tensors, b.tensors, same_shape);
}

void check_reduction(const NamedCall& call, DType dtype,
                     const std::function<void(const std::string&)>& refuse) {
  const bool scales = call.pre_scale != 1.0 || call.post_scale != 1.0;
  if (!std::isfinite(call.pre_scale) || !std::isfinite(call.post_scale))
    refuse("scales must be finite");
  if (scales && dtype == DType::Bool) refuse("bool cannot be scaled: leave the scales at 1");
  if (call.kind == NamedKind::Adasum) {
    if (!is_floating(dtype)) refuse("adasum needs a floating dtype");
  } else if (static_cast<int>(call.op) >= kReduceOpCount) {
    refuse("unknown operator " + std::to_string(static_cast<int>(call.op)));
  } else if (const auto why = runtime::refusal(dtype, call.op); !why.empty()) {
    refuse(std::string(why));
  }
}

/// The rows that go to each rank.
std::vector<std::size_t> splits_of(const NamedCall& call, int size,
                                   const std::function<void(const std::string&)>& refuse) {
  const auto ranks = static_cast<std::size_t>(size);
  if (call.tensors.size() != 1) refuse("it takes one tensor");
  const std::size_t rows = call.tensors.front().shape.front();
  if (call.splits.empty()) {
    if (rows % ranks != 0)
      refuse(std::to_string(rows) + " rows cannot be split evenly over " + std::to_string(size) +
             " ranks: give splits");
    return std::vector<std::size_t>(ranks, rows / ranks);
  }
  if (call.splits.size() != ranks)
    refuse("splits has " + std::to_string(call.splits.size()) + " entries for " +
           std::to_string(size) + " ranks");
  std::size_t sum = 0;
  for (const std::size_t split : call.splits) {
    if (split > rows - sum)
      refuse("splits add up to more than the tensor's " + std::to_string(rows) + " rows");
    sum += split;
  }
  return call.splits;
}

void check_tensor(const NamedCall& call, const NamedTensor& tensor, bool is_root,
                  const std::function<void(const std::string&)>& refuse) {
  const std::size_t element = element_bytes(tensor.dtype);
  if (element == 0) refuse("unknown dtype " + std::to_string(static_cast<int>(tensor.dtype)));
  if (tensor.shape.size() > kMostDimensions) refuse("a tensor has too many dimensions");
  const bool splits = makes_results(call.kind);
  if (splits && tensor.shape.empty())
    refuse("a tensor without dimensions has no rows: give it one");
  if (!is_possible(tensor.shape)) refuse("a tensor has more elements than any memory");
  if (reduces(call.kind)) check_reduction(call, tensor.dtype, refuse);
  if (product(tensor.shape) == 0) return;
  const auto check_memory = [&](const char* name, const void* data) {
    if (data == nullptr) refuse(std::string(name) + " is null");
    if (reinterpret_cast<std::uintptr_t>(data) % element != 0)
      refuse(std::string(name) + " is not aligned to its element type " +
             std::string(to_string(tensor.dtype)));
  };
  if (call.kind != NamedKind::Broadcast || is_root) check_memory("input", tensor.input);
  if (!splits) check_memory("output", tensor.output);
}

/// Gives the terms the compressor that the call names.
void take_compressor(const NamedCall& call, Terms& terms,
                     const std::function<void(const std::string&)>& refuse) {
  if (call.compressor.empty() || call.compressor == "none") return;
  if (!is_sum(terms))
    refuse("a compressor is for the sums and averages of all-reduces and reduce-scatters");
  for (TensorTerms& tensor : terms.tensors) {
    const auto coding = runtime::Coding::of(call.compressor, tensor.dtype);
    if (!coding || tensor.elements() == 0) continue;
    tensor.is_compressed = true;
    terms.compressor = coding.compressor->spec();
  }
}

}  // namespace

bool is_sum(const Terms& terms) noexcept {
  return (terms.kind == NamedKind::AllReduce || terms.kind == NamedKind::ReduceScatter) &&
         (terms.op == ReduceOp::Sum || terms.op == ReduceOp::Average);
}

bool makes_results(NamedKind kind) noexcept {
  return is_ragged(kind) || kind == NamedKind::ReduceScatter;
}

std::size_t result_bytes(NamedKind kind, const TensorTerms& tensor,
                         const std::vector<std::size_t>& rows, int rank) {
  if (!makes_results(kind)) return tensor.bytes();
  const std::size_t count = is_ragged(kind) ? std::reduce(rows.begin(), rows.end())
                                            : rows[static_cast<std::size_t>(rank)];
  return count * tensor.row_elements() * element_bytes(tensor.dtype);
}

std::size_t TensorTerms::elements() const {
  return product(shape);
}
std::size_t TensorTerms::row_elements() const {
  return shape.empty() ? 1 : product(std::span(shape).subspan(1));
}
std::size_t Terms::bytes() const {
  std::size_t sum = 0;
  for (const TensorTerms& tensor : tensors) sum += tensor.bytes();
  return sum;
}

std::string_view to_string(NamedKind kind) noexcept {
  constexpr std::string_view kNames[] = {"all_reduce", "all_reduce",     "all_gather", "broadcast",
                                         "all_to_all", "reduce_scatter", "barrier"};
  const auto index = static_cast<std::size_t>(kind);
  return index < std::size(kNames) ? kNames[index] : "unknown";
}

Terms terms_of(const NamedCall& call, int rank, int size) {
  const std::function<void(const std::string&)> refuse = [&](const std::string& what) {
    throw Error(Code::InvalidArgument,
                std::string(to_string(call.kind)) + " \"" + call.name + "\": " + what);
  };
  if (static_cast<int>(call.kind) >= kKinds)
    refuse("unknown kind " + std::to_string(static_cast<int>(call.kind)));
  if (call.name.size() + call.remark.size() > kLongestName)
    refuse("its name is longer than 64 KiB");
  if (call.tensors.empty() != (call.kind == NamedKind::Barrier))
    refuse(call.tensors.empty() ? "it has no tensor" : "it takes no tensors");
  const bool has_root = call.kind == NamedKind::Broadcast;
  if (has_root && (call.root < 0 || call.root >= size))
    refuse("root " + std::to_string(call.root) + " is outside 0.." + std::to_string(size - 1));
  Terms terms;
  terms.name = call.name;
  terms.kind = call.kind;
  terms.priority = call.priority;
  terms.remark = call.remark;
  for (const NamedTensor& tensor : call.tensors) {
    check_tensor(call, tensor, call.root == rank, refuse);
    terms.tensors.push_back({tensor.dtype, tensor.shape});
  }
  if (has_root) terms.root = call.root;
  if (call.kind == NamedKind::AllToAll) terms.splits = splits_of(call, size, refuse);
  if (reduces(call.kind) && call.kind != NamedKind::Adasum) terms.op = call.op;
  take_compressor(call, terms, refuse);
  if (!reduces(call.kind)) return terms;
  terms.pre_scale = call.pre_scale;
  terms.post_scale = call.post_scale;
  return terms;
}

void write(LetterWriter& letter, const Terms& terms) {
  letter.text(terms.name);
  letter.text(terms.remark);
  letter.text(terms.compressor);
  letter.number(terms.on_device ? 1 : 0);
  letter.number(static_cast<std::uint64_t>(terms.kind));
  letter.number(static_cast<std::uint64_t>(terms.op));
  letter.number(static_cast<std::uint64_t>(terms.root));
  letter.real(terms.pre_scale);
  letter.real(terms.post_scale);
  letter.number(static_cast<std::uint32_t>(terms.priority));
  letter.number(terms.tensors.size());
  for (const TensorTerms& tensor : terms.tensors) {
    letter.number(static_cast<std::uint64_t>(tensor.dtype));
    letter.number(tensor.is_compressed ? 1 : 0);
    letter.number(tensor.shape.size());
    for (const std::size_t length : tensor.shape) letter.number(length);
  }
  letter.number(terms.splits.size());
  for (const std::size_t split : terms.splits) letter.number(split);
}

Terms read_terms(LetterReader& letter, int size) {
  Terms terms;
  terms.name = letter.text();
  terms.remark = letter.text();
  terms.compressor = letter.text();
  terms.on_device = letter.below(2) == 1;
  terms.kind = static_cast<NamedKind>(letter.below(kKinds));
  terms.op = static_cast<ReduceOp>(letter.below(kReduceOpCount));
  terms.root = static_cast<int>(letter.below(static_cast<std::uint64_t>(size)));
  terms.pre_scale = letter.real();
  terms.post_scale = letter.real();
  terms.priority = static_cast<int>(static_cast<std::uint32_t>(letter.number()));
  terms.tensors.resize(letter.count());
  for (TensorTerms& tensor : terms.tensors) {
    tensor.dtype = static_cast<DType>(letter.below(kDTypeCount));
    tensor.is_compressed = letter.below(2) == 1;
    tensor.shape.resize(letter.count());
    for (std::size_t& length : tensor.shape) length = letter.number();
    if (!is_possible(tensor.shape)) LetterReader::refuse();
    if (tensor.is_compressed && (!is_sum(terms) || tensor.elements() == 0)) LetterReader::refuse();
  }
  terms.splits.resize(letter.count());
  for (std::size_t& split : terms.splits) split = letter.number();
  const bool splits = terms.kind == NamedKind::AllToAll;
  if (terms.splits.size() != (splits ? static_cast<std::size_t>(size) : 0)) LetterReader::refuse();
  return terms;
}

std::vector<std::vector<std::size_t>> read_rows(LetterReader& letter, const Terms& terms,
                                                int size) {
  std::vector<std::vector<std::size_t>> all;
  for (const TensorTerms& tensor : terms.tensors) {
    std::vector<std::size_t>& rows = all.emplace_back();
    if (terms.kind == NamedKind::ReduceScatter) rows = shares(tensor.rows(), size);
    if (!is_ragged(terms.kind)) continue;
    std::size_t room = kMostNamedElements / std::max<std::size_t>(1, tensor.row_elements());
    for (int member = 0; member < size; ++member) {
      rows.push_back(letter.below(room + 1));
      room -= rows.back();
    }
  }
  return all;
}

std::string difference(const std::vector<const Terms*>& views, const std::vector<int>& ranks) {
  const Terms& first = *views.front();
  if (std::ranges::all_of(
          views, [&](const Terms* terms) { return terms == &first || agree(first, *terms); }))
    return {};
  const auto compare = [&](const std::string& name, const auto& value) {
    std::vector<std::string> values;
    for (const Terms* terms : views) values.push_back(value(*terms));
    const std::string text = spread(values, ranks);
    return text.empty() ? text : name + " is " + text;
  };
  for (std::size_t i = 0; i < 2; ++i)  // what comes first decides what the rest means
    if (auto text = compare(aspects()[i].first, aspects()[i].second); !text.empty()) return text;
  for (std::size_t i = 0; i < first.tensors.size(); ++i) {
    const std::string which = first.tensors.size() == 1 ? "" : " of tensor " + std::to_string(i);
    for (const auto& text : {compare("the dtype" + which,
                                     [&](const Terms& terms) {
                                       return std::string(to_string(terms.tensors[i].dtype));
                                     }),
                             compare("the shape" + which, [&](const Terms& terms) {
                               return shape_text(terms, terms.tensors[i]);
                             })})
      if (!text.empty()) return text;
  }
  for (const auto& [name, value] : aspects())
    if (auto text = compare(name, value); !text.empty()) return text;
  return "some ranks name the compressor, and others leave it to TERSUM_SUM_COMPRESSOR";
}

std::string rank_list(const std::vector<int>& ranks) {
  std::string text = ranks.size() == 1 ? "rank " : "ranks ";
  for (std::size_t i = 0; i < ranks.size(); ++i)
    text += (i == 0 ? "" : ", ") + std::to_string(ranks[i]);
  return text;
}

std::vector<std::size_t> shares(std::size_t rows, int size) {
  const auto ranks = static_cast<std::size_t>(size);
  std::vector<std::size_t> result(ranks, rows / ranks);
  for (std::size_t r = 0; r < rows % ranks; ++r) ++result[r];
  return result;
}

}  // namespace tersum
