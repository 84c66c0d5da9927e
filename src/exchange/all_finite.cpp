#include "compressors/kernels/convert.hpp"
#include "src/collectives/collectives.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {

Task<bool> all_finite(Operation& op, const SliceJob& job, std::optional<bool> seen) {
  constexpr std::uint64_t kVerdict = std::uint64_t{1} << 32;  // a hop that no exchange has
  bool finite = seen.value_or(true);
  if (!seen && job.gives_result_to(op.rank())) {
    auto look = op.compute(job.count() * element_bytes(job.dtype), [&] {
      for (const SlicePart& part : job.parts)
        finite = finite && compressors::all_finite(job.dtype, part.result, part.count);
    });
    co_await look;
  }
  if (job.owner == SliceJob::kAll) co_return finite;
  // Only the owner has seen the result.
  const auto verdict = op.scratch(1);
  if (job.owner != op.rank()) {
    Transfer arriving = op.receive(job.owner, kVerdict, write_view(verdict.data(), 0, 1));
    co_await arriving;
    co_return verdict[0] != std::byte{0};
  }
  verdict[0] = std::byte{finite};
  std::vector<Transfer> sends;
  for (int r = 0; r < op.size(); ++r)
    if (r != job.owner) sends.push_back(op.send(r, kVerdict, read_view(verdict.data(), 0, 1)));
  for (Transfer& sending : sends) co_await sending;
  co_return finite;
}

}  // namespace tersum::runtime
