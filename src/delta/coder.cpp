#include "src/delta/coder.hpp"

#include <openssl/evp.h>
#include <zstd.h>

#include <array>
#include <cstdint>
#include <cstring>
#include <new>
#include <string>

#include "src/delta/differences.hpp"
#include "tersum/error.hpp"

namespace tersum::delta {
namespace {

using Hash = std::array<unsigned char, 16>;

constexpr ZSTD_cParameter kLiteralMode = ZSTD_c_experimentalParam5;  // literalCompressionMode
constexpr unsigned kZstdWithOtherParameters = 10600;
/// Where fewer words change than one in so many bytes, the mask is mostly runs of zeros.
constexpr std::size_t kSparseBytes = 128;

std::size_t mask_bytes(std::size_t bytes) noexcept {
  return blocks_of(bytes) * sizeof(std::uint64_t);
}

/// The mask of a piece of `bytes`, and behind it two rows of `count` bytes.
Differences differences_in(std::span<std::byte> room, std::size_t bytes, std::size_t count) {
  auto* const low = reinterpret_cast<std::uint8_t*>(room.data()) + mask_bytes(bytes);
  return {reinterpret_cast<std::uint64_t*>(room.data()), low, low + count};
}

template <class T>
T* allocated(T* context) {
  if (context == nullptr) throw std::bad_alloc();
  return context;
}

}  // namespace

/// Their contexts, each made when it is first needed.
class Coder::Libraries {
 public:
  /// Processors have instructions for this hash, and it sees every change inside 16 bytes.
  Hash hash(std::span<const std::byte> piece) {
    const Hash zeros{};
    const EVP_CIPHER* const method = cipher_ ? nullptr : EVP_aes_128_gcm();
    if (!cipher_) cipher_.reset(allocated(EVP_CIPHER_CTX_new()));
    Hash tag{};
    int length = 0;
    const auto* const bytes = reinterpret_cast<const unsigned char*>(piece.data());
    EVP_CIPHER_CTX* const context = cipher_.get();
    if (EVP_EncryptInit_ex(context, method, nullptr, zeros.data(), zeros.data()) != 1 ||
        EVP_EncryptUpdate(context, nullptr, &length, bytes, static_cast<int>(piece.size())) != 1 ||
        EVP_EncryptFinal_ex(context, tag.data(), &length) != 1 ||
        EVP_CIPHER_CTX_ctrl(context, EVP_CTRL_GCM_GET_TAG, sizeof(tag), tag.data()) != 1)
      throw Error(Code::System, "OpenSSL has no AES-GCM, whose hash guards the copies of weights");
    return tag;
  }

  /// Writes a frame, which has tables of its own, and moves `out` behind it. False without room.
  /// Without `has_runs` of zeros all that counts is how often each byte comes: the search for
  /// repeats would take half of the time, and make the frame longer.
  bool pack(const void* row, std::size_t bytes, bool has_runs, std::span<std::byte>& out) {
    if (!packer_) {
      packer_.reset(allocated(ZSTD_createCCtx()));
      ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_compressionLevel, 1);
      ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_minMatch, 7);
      ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_hashLog, 6);
      // Else long strides turn Huffman's code off. Later releases may number this parameter anew.
      can_stride_ = ZSTD_versionNumber() < kZstdWithOtherParameters &&
                    ZSTD_isError(ZSTD_CCtx_setParameter(packer_.get(), kLiteralMode, 1)) == 0;
    }
    ZSTD_CCtx_setParameter(packer_.get(), ZSTD_c_targetLength, can_stride_ && !has_runs ? 4096 : 0);
    const std::size_t written = ZSTD_compress2(packer_.get(), out.data(), out.size(), row, bytes);
    if (ZSTD_isError(written) != 0) return false;
    out = out.subspan(written);
    return true;
  }

  std::size_t unpack(std::span<const std::byte> frames, std::span<std::byte> out) {
    if (!unpacker_) unpacker_.reset(allocated(ZSTD_createDCtx()));
    const std::size_t bytes =
        ZSTD_decompressDCtx(unpacker_.get(), out.data(), out.size(), frames.data(), frames.size());
    if (ZSTD_isError(bytes) != 0)
      throw Error(Code::Protocol, std::string("zstd says: ") + ZSTD_getErrorName(bytes));
    return bytes;
  }

 private:
  std::unique_ptr<EVP_CIPHER_CTX, void (*)(EVP_CIPHER_CTX*)> cipher_{nullptr, EVP_CIPHER_CTX_free};
  std::unique_ptr<ZSTD_CCtx, std::size_t (*)(ZSTD_CCtx*)> packer_{nullptr, ZSTD_freeCCtx};
  std::unique_ptr<ZSTD_DCtx, std::size_t (*)(ZSTD_DCtx*)> unpacker_{nullptr, ZSTD_freeDCtx};
  bool can_stride_ = false;
};

std::size_t Coder::room_for(std::size_t bytes) noexcept {
  return mask_bytes(bytes) + blocks_of(bytes) * kBlockBytes;
}

Coder::Coder(std::span<std::byte> room) : room_(room), libraries_(std::make_unique<Libraries>()) {}
Coder::~Coder() = default;

std::size_t Coder::encode(std::span<const std::byte> piece, std::byte* copy, std::byte* out) {
  const std::size_t bytes = piece.size();
  // Of the piece, not of the copy: so the receiver also finds what has damaged the sender's copy.
  const Hash hash = libraries_->hash(piece);
  const Differences found = differences_in(room_, bytes, blocks_of(bytes) * kBlockBytes / 2);
  const std::size_t count = find_differences(piece, copy, found);
  if (bytes <= sizeof(hash)) return 0;
  std::memcpy(out, hash.data(), sizeof(hash));
  std::span<std::byte> rest(out + sizeof(hash), bytes - sizeof(hash) - 1);
  const bool is_sparse = count < bytes / kSparseBytes;
  const bool fits =
      count == 0 || (libraries_->pack(found.mask, mask_bytes(bytes), is_sparse, rest) &&
                     libraries_->pack(found.low, count, false, rest) &&
                     libraries_->pack(found.high, count, true, rest));
  return fits ? static_cast<std::size_t>(rest.data() - out) : 0;
}

bool Coder::decode(std::span<const std::byte> code, std::byte* copy, std::span<std::byte> piece) {
  const std::size_t bytes = piece.size();
  Hash hash{};
  if (code.size() < sizeof(hash) || code.size() >= bytes)
    throw Error(Code::Protocol,
                std::to_string(code.size()) + " bytes are no changes of " + std::to_string(bytes));
  std::memcpy(hash.data(), code.data(), sizeof(hash));
  if (const auto frames = code.subspan(sizeof(hash)); !frames.empty()) {
    const std::size_t unpacked = libraries_->unpack(frames, room_.first(room_for(bytes)));
    if (unpacked < mask_bytes(bytes)) throw Error(Code::Protocol, "the mask is cut off");
    const std::size_t count = (unpacked - mask_bytes(bytes)) / 2;
    const Differences given = differences_in(room_, bytes, count);
    if (unpacked % 2 != 0 || count != count_differences(given.mask, blocks_of(bytes)))
      throw Error(Code::Protocol, "the differences are not as many as the mask says");
    apply_differences(given, {copy, bytes});
  }
  std::memcpy(piece.data(), copy, bytes);
  return libraries_->hash(piece) == hash;
}

}  // namespace tersum::delta
