#include "transport/ucx/unnamed_segments.hpp"

#include <dlfcn.h>
#include <fcntl.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <cerrno>
#include <climits>
#include <cstdarg>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>
#include <utility>

#include <uct/api/uct.h>

namespace tersum::transport {
namespace {

/// At the end of a folder's path. It leads to the same folder, and tells our segments from others'.
constexpr std::string_view kMark = "/.//.";
/// The same, for segments that lie in that folder only if the system has no files in memory.
constexpr std::string_view kMemoryMark = "/.//.//.";
static_assert(kMemoryMark.ends_with(kMark));

/// Empty unless `path` is that of one of our segments.
std::string_view folder_of_segment(std::string_view path) {
  const std::string_view folder = path.substr(0, path.rfind("/ucx_shm_posix_"));
  return folder.size() < path.size() && folder.ends_with(kMark) ? folder : std::string_view();
}

int open_for_uct(const char* path, int flags, ...) {  // NOLINT(cert-dcl50-cpp): as open() is
  mode_t mode = 0;
  if ((flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE) {
    std::va_list more;
    va_start(more, flags);
    mode = va_arg(more, mode_t);
    va_end(more);
  }
  if (const auto folder = folder_of_segment(path); !folder.empty() && (flags & O_CREAT) != 0) {
    if (folder.ends_with(kMemoryMark)) {
      if (const int file = ::memfd_create("tersum-segment", MFD_CLOEXEC); file >= 0) return file;
    }
    std::array<char, PATH_MAX> name{};
    folder.copy(name.data(), name.size() - 1);
    const int file = ::open(name.data(), (flags & ~O_CREAT) | O_TMPFILE, mode);
    if (file >= 0) return file;
  }
  return ::open(path, flags, mode);
}

int unlink_for_uct(const char* path) {
  const int result = ::unlink(path);
  return result != 0 && errno == ENOENT && !folder_of_segment(path).empty() ? 0 : result;
}

/// UCX turns shared memory off if its folder is missing or nearly full. Files in memory need none.
int statvfs_for_uct(const char* path, struct statvfs* about) {
  if (!std::string_view(path).ends_with(kMemoryMark)) return ::statvfs(path, about);
  *about = {};
  about->f_bsize = about->f_frsize = ::getauxval(AT_PAGESZ);
  about->f_blocks = about->f_bfree = about->f_bavail =
      static_cast<fsblkcnt_t>(::sysconf(_SC_PHYS_PAGES));
  return 0;
}

/// The table in which a loaded library finds the functions of other libraries.
class Imports {
 public:
  /// `base`: where the library's file begins in memory.
  explicit Imports(void* base) : base_(static_cast<std::byte*>(base)) {
    const auto& file = *at<Elf64_Ehdr>(0);
    for (const Elf64_Phdr& part : std::span(at<Elf64_Phdr>(file.e_phoff), file.e_phnum)) {
      if (part.p_type == PT_LOAD && part.p_offset == 0 && part.p_vaddr != 0) return;  // prelinked
      if (part.p_type == PT_GNU_RELRO) locked_ = part;
      if (part.p_type != PT_DYNAMIC) continue;
      for (const auto* entry = at<Elf64_Dyn>(part.p_vaddr); entry->d_tag != DT_NULL; ++entry)
        if (entry->d_tag < DT_NUM)
          tags_[static_cast<std::size_t>(entry->d_tag)] = entry->d_un.d_val;
    }
  }

  /// Returns whether the library calls `function` in place of `name` from now on.
  template <class Function>
  bool replace(std::string_view name, Function* function) const {
    bool is_replaced = false;
    for (const auto& [table, bytes] : {std::pair{DT_JMPREL, DT_PLTRELSZ}, {DT_RELA, DT_RELASZ}}) {
      for (const Elf64_Rela& entry :
           std::span(address_in<Elf64_Rela>(table), tag(bytes) / sizeof(Elf64_Rela))) {
        const Elf64_Sym& symbol = address_in<Elf64_Sym>(DT_SYMTAB)[ELF64_R_SYM(entry.r_info)];
        if (address_in<char>(DT_STRTAB) + symbol.st_name != name) continue;
        if (!write(entry.r_offset, reinterpret_cast<void*>(function))) return false;
        is_replaced = true;
      }
    }
    return is_replaced;
  }

 private:
  template <class T>
  T* at(std::uint64_t offset) const {
    return reinterpret_cast<T*>(base_ + offset);
  }
  std::uint64_t tag(int number) const { return tags_[static_cast<std::size_t>(number)]; }
  /// Some loaders have added the base to such entries, and others have not.
  template <class T>
  const T* address_in(int number) const {
    const auto base = reinterpret_cast<std::uintptr_t>(base_);
    return at<T>(tag(number) >= base ? tag(number) - base : tag(number));
  }

  bool write(std::uint64_t offset, void* value) const {
    const std::uint64_t size = ::getauxval(AT_PAGESZ), page = offset / size;
    const bool is_locked =
        page >= locked_.p_vaddr / size && page < (locked_.p_vaddr + locked_.p_memsz) / size;
    if (is_locked && ::mprotect(at<void>(page * size), size, PROT_READ | PROT_WRITE) != 0)
      return false;
    std::atomic_ref(*at<void*>(offset)).store(value);
    if (is_locked) ::mprotect(at<void>(page * size), size, PROT_READ);
    return true;
  }

  std::byte* base_;
  std::array<std::uint64_t, DT_NUM> tags_{};
  Elf64_Phdr locked_{};  ///< what the loader has made read-only
};

/// A function of libuct, which only UCX's other libraries are linked to.
#define TERSUM_UCT(name) reinterpret_cast<decltype(&(name))>(::dlsym(RTLD_DEFAULT, #name))

bool lead_uct_here() {
  Dl_info uct{};
  const void* const function = ::dlsym(RTLD_DEFAULT, "uct_md_open");
  if (sizeof(void*) != sizeof(Elf64_Addr) || function == nullptr || ::dladdr(function, &uct) == 0)
    return false;
  const Imports imports(uct.dli_fbase);
  if (!imports.replace("statvfs", statvfs_for_uct))
    (void)imports.replace("statvfs64", statvfs_for_uct);  // Not every version asks.
  // In this order: UCX gives a segment up if it cannot remove its name.
  return imports.replace("unlink", unlink_for_uct) &&
         (imports.replace("open", open_for_uct) || imports.replace("open64", open_for_uct));
}

/// What variables and ucx.conf say of UCX's POSIX memory. Empty if it has no such setting.
std::string posix_setting(const char* key) {
  uct_component_h* components = nullptr;
  unsigned count = 0;
  if (TERSUM_UCT(uct_query_components)(&components, &count) != UCS_OK) return {};
  std::array<char, PATH_MAX> value{};
  for (uct_component* const component : std::span(components, count)) {
    uct_component_attr_t attributes{};
    attributes.field_mask = UCT_COMPONENT_ATTR_FIELD_NAME;
    uct_md_config_t* config = nullptr;
    if (TERSUM_UCT(uct_component_query)(component, &attributes) != UCS_OK ||
        std::string_view(attributes.name) != "posix" ||
        TERSUM_UCT(uct_md_config_read)(component, nullptr, nullptr, &config) != UCS_OK)
      continue;
    if (TERSUM_UCT(uct_config_get)(config, key, value.data(), value.size() - 1) != UCS_OK)
      value.front() = 0;
    TERSUM_UCT(uct_config_release)(config);
  }
  TERSUM_UCT(uct_release_component_list)(components);
  return value.data();
}

#undef TERSUM_UCT

}  // namespace

bool opens_segments_by_name() {
  return ::dlsym(RTLD_DEFAULT, "uct_query_components") != nullptr &&
         posix_setting("USE_PROC_LINK") == "n";
}

std::string folder_for_unnamed_segments() {
  static const bool is_led_here = lead_uct_here();
  if (!is_led_here || posix_setting("USE_PROC_LINK") != "y") return {};
  const std::string folder = posix_setting("DIR");
  if (folder.empty()) return {};
  const bool is_default = folder == "/dev/shm" || folder.starts_with("/dev/shm/tersum-run-");
  return folder + std::string(is_default ? kMemoryMark : kMark);
}

}  // namespace tersum::transport
