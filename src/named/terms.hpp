// What a rank says of its call: all that others must know, and most of it must agree.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "src/base/letter.hpp"
#include "tersum/named_calls.hpp"

namespace tersum {

struct TensorTerms {
  DType dtype = DType::Float32;
  std::vector<std::size_t> shape;
  bool is_compressed = false;  ///< by the call's compressor

  std::size_t rows() const { return shape.empty() ? 1 : shape.front(); }
  std::size_t elements() const;
  std::size_t row_elements() const;
  std::size_t bytes() const { return elements() * element_bytes(dtype); }

  friend bool operator==(const TensorTerms&, const TensorTerms&) = default;
};

struct Terms {
  std::string name;
  NamedKind kind = NamedKind::AllReduce;
  ReduceOp op = ReduceOp::Sum;
  int root = 0;
  double pre_scale = 1.0, post_scale = 1.0;
  std::vector<TensorTerms> tensors;
  std::vector<std::size_t> splits;
  int priority = 0;
  std::string remark;
  std::string compressor;  ///< with all its parameters; empty if no tensor is compressed
  bool on_device = false;  ///< its tensors are in GPU memory

  std::size_t bytes() const;

  friend bool operator==(const Terms&, const Terms&) = default;
};

/// Returns whether a compressor can serve the call.
bool is_sum(const Terms& terms) noexcept;

/// Returns whether the library makes the memory for results of this kind.
bool makes_results(NamedKind kind) noexcept;

/// The bytes that `rank` gets for a tensor. `rows` are those that read_rows() gives for it.
std::size_t result_bytes(NamedKind kind, const TensorTerms& tensor,
                         const std::vector<std::size_t>& rows, int rank);

/// "all_reduce".
std::string_view to_string(NamedKind kind) noexcept;

/// The terms of a call by `rank` of `size`. Error InvalidArgument says what is wrong with it.
Terms terms_of(const NamedCall& call, int rank, int size);

void write(LetterWriter& letter, const Terms& terms);
/// For a group of `size` ranks.
Terms read_terms(LetterReader& letter, int size);
/// By tensor and rank, the rows that come from each; of a ReduceScatter, that go to each. Empty for the
/// other kinds.
std::vector<std::vector<std::size_t>> read_rows(LetterReader& letter, const Terms& terms, int size);

/// What ranks disagree about, with the values and who has them: "shape is [3, 2] on rank 0 and [2, 2]
/// on ranks 1, 2". Empty if they agree. views[i] is that of the world rank ranks[i].
std::string difference(const std::vector<const Terms*>& views, const std::vector<int>& ranks);

/// "rank 3", "ranks 0, 2".
std::string rank_list(const std::vector<int>& ranks);

/// Rows of a ReduceScatter for each of `size` ranks.
std::vector<std::size_t> shares(std::size_t rows, int size);

}  // namespace tersum
