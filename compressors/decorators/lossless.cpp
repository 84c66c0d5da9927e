// +lossless: payloads in fewer bytes, decoded to the same bits.
//
// Operator   The body is taken as words: the numbers of methods that send some (fp32, or 16 bits),
//            else bytes. Words are turned left by one bit, so that the exponent of an fp32 or
//            bfloat16 number is its highest byte. All highest bytes, then all next ones and so on
//            are rows, and zstd codes one row after the other. Exponents take about 3 bits each;
//            mantissas stay.
// Source     Zstandard (RFC 8878); exponents apart from mantissas as in ZipNN, Hershcovitch et al.
//            (arXiv 2411.05239).
// Wire       as the method without it; where it saves bytes flag 0x80 is set, and the body is:
//            byte 16    uint32 size of the body without it
//            byte 20    a zstd frame of the rows, then of what is left behind the last whole word.
//                       Releases of zstd may write different frames; each reads all of them
// Size       at most that of the method without it
// Exchange   linear methods become recompress, or sparse merge if their gradients are never cut
#include <zstd.h>

#include <algorithm>
#include <bit>
#include <memory>
#include <new>
#include <vector>

#include "compressors/decorators.hpp"
#include "compressors/methods/coded.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {
namespace {

template <class Word>
class Lossless final : public BodyCode {
 public:
  std::size_t pack(std::span<const std::byte> body, std::size_t,
                   std::span<std::byte> out) const override {
    const std::size_t words = body.size() / kRows;
    std::vector<std::byte> rows(body.begin(), body.end());
    if (kRows > 1) to_rows(body.data(), words, rows.data());
    const std::unique_ptr<ZSTD_CCtx, decltype(&ZSTD_freeCCtx)> coder(ZSTD_createCCtx(),
                                                                     ZSTD_freeCCtx);
    if (!coder) throw std::bad_alloc();
    // Gradients repeat themselves only by chance: what counts is how often each byte comes.
    ZSTD_CCtx_setParameter(coder.get(), ZSTD_c_compressionLevel, 1);
    ZSTD_CCtx_setParameter(coder.get(), ZSTD_c_minMatch, 7);
    ZSTD_CCtx_setParameter(coder.get(), ZSTD_c_hashLog, 6);
    ZSTD_CCtx_setPledgedSrcSize(coder.get(), rows.size());
    ZSTD_outBuffer frame{out.data(), out.size(), 0};
    for (std::size_t row = 0; row < kRows; ++row) {  // each with tables of its own
      const bool is_last = row + 1 == kRows;
      ZSTD_inBuffer in{rows.data(), is_last ? rows.size() : (row + 1) * words, row * words};
      if (ZSTD_compressStream2(coder.get(), &frame, &in, is_last ? ZSTD_e_end : ZSTD_e_flush) != 0)
        return out.size() + 1;
    }
    return frame.pos;
  }

  bool unpack(std::span<const std::byte> in, std::size_t,
              std::span<std::byte> body) const override {
    if (ZSTD_decompress(body.data(), body.size(), in.data(), in.size()) != body.size())
      return false;
    if (kRows == 1) return true;
    const std::vector<std::byte> rows(body.begin(), body.end());
    from_rows(rows.data(), body.size() / kRows, body.data());
    return true;
  }

 private:
  static constexpr std::size_t kRows = sizeof(Word);
  static constexpr std::size_t shift_of(std::size_t row) { return 8 * (kRows - 1 - row); }

  static void to_rows(const std::byte* __restrict body, std::size_t words,
                      std::byte* __restrict rows) {
    for (std::size_t row = 0; row < kRows; ++row)
      for (std::size_t i = 0; i < words; ++i)
        rows[row * words + i] =
            static_cast<std::byte>(std::rotl(load<Word>(body, i), 1) >> shift_of(row));
  }
  static void from_rows(const std::byte* __restrict rows, std::size_t words,
                        std::byte* __restrict body) {
    for (std::size_t i = 0; i < words; ++i) {
      Word turned = 0;
      for (std::size_t row = 0; row < kRows; ++row)
        turned |= static_cast<Word>(std::to_integer<Word>(rows[row * words + i]) << shift_of(row));
      store(body, i, std::rotr(turned, 1));
    }
  }
};

std::shared_ptr<const BodyCode> code_for_words_of(std::size_t bytes) {
  if (bytes == 4) return std::make_shared<Lossless<std::uint32_t>>();
  if (bytes == 2) return std::make_shared<Lossless<std::uint16_t>>();
  return std::make_shared<Lossless<std::uint8_t>>();
}

}  // namespace

std::shared_ptr<const Compressor> with_lossless(std::shared_ptr<const Compressor> base) {
  const CompressorTraits& traits = base->traits();
  const bool sends_numbers = traits.aggregation == Aggregation::Linear || traits.sparse;
  auto code = code_for_words_of(sends_numbers ? element_bytes(traits.payload_dtype) : 1);
  return with_body_code(std::move(base), std::move(code), "+lossless");
}

}  // namespace tersum::compressors
