#include "compressors/plugins.hpp"

#include <dlfcn.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <map>
#include <mutex>
#include <set>

#include "compressors/text.hpp"
#include "tersum/compressor.hpp"

namespace tersum::compressors {
namespace {

struct Plugins {
  std::recursive_mutex mutex;  // A plug-in may use the registry while it is being loaded.
  std::set<std::string> loaded_files;
  std::map<void*, std::string> problem_of_library;  // The text is empty if all went well.
  std::set<std::string> methods;
  int loads_in_progress = 0;
  std::atomic<bool> has_read_environment{false};
};

Plugins& plugins() {
  // It is never destroyed, because static objects of the program may still parse specs.
  static auto& instance = *new Plugins;
  return instance;
}

/// Keeps the registry from reading the environment in the middle of a load. Needs the mutex.
class LoadInProgress {
 public:
  LoadInProgress() { ++plugins().loads_in_progress; }
  ~LoadInProgress() { --plugins().loads_in_progress; }
  LoadInProgress(const LoadInProgress&) = delete;
  LoadInProgress& operator=(const LoadInProgress&) = delete;
};

std::string release_of(std::uint32_t major_version, std::uint32_t minor_version) {
  return "Tersum " + std::to_string(major_version) + "." + std::to_string(minor_version);
}

std::string own_release() {
  return release_of(TERSUM_VERSION_MAJOR, TERSUM_VERSION_MINOR);
}

void* open_library(const std::string& file) {
  const bool is_path = file.contains('/');
  const std::string path = !is_path && ::access(file.c_str(), F_OK) == 0 ? "./" + file : file;
  if (void* const library = ::dlopen(path.c_str(), RTLD_NOW | RTLD_LOCAL)) return library;
  std::string cause = ::dlerror();  // NOLINT(concurrency-mt-unsafe): glibc keeps it for each thread
  if (cause.starts_with(path + ": ")) cause.erase(0, path.size() + 2);
  std::string remedy = "Each host needs this library, built against " + own_release();
  if (cause.contains("undefined symbol")) remedy += " and linked with -ltersum";
  throw Error(Code::InvalidArgument, "cannot load " + file + ": " + cause + ". " + remedy +
                                         ". If it is of another release, build it again");
}

/// Returns why the library would misread this one's types, or "". The loader cannot tell, since a
/// plug-in that is wholly inline needs no symbol of libtersum.
std::string misfit_of(void* library) {
  const std::string remedy = ": build it again against " + own_release();
  auto* const ask = reinterpret_cast<void (*)(BuiltFor*)>(::dlsym(library, "tersum_built_for"));
  if (ask == nullptr)
    return "it was built against Tersum 1 or older, or hides the symbol tersum_built_for" + remedy;
  BuiltFor its{};
  ask(&its);
  if (its.major_version != TERSUM_VERSION_MAJOR || its.minor_version != TERSUM_VERSION_MINOR)
    return "it was built against " + release_of(its.major_version, its.minor_version) + remedy;
  if (its.string_bytes != sizeof(std::string) || its.vector_bytes != sizeof(std::vector<std::byte>))
    return "its C++ standard library has other layouts than Tersum's" + remedy +
           ", with the same library and without -D_GLIBCXX_USE_CXX11_ABI=0 or -D_GLIBCXX_DEBUG";
  return {};
}

/// Adds the methods of a library that has just been opened. Returns what went wrong, or "".
/// `has_registered`: its static constructors have called register_compressor().
std::string add_methods(void* library, bool has_registered) {
  if (has_registered) return misfit_of(library);
  using EntryPoint = void(void (*)(CompressorEntry));
  auto* const entry_point = reinterpret_cast<EntryPoint*>(::dlsym(library, "tersum_compressors"));
  if (entry_point == nullptr) {
    return "it has no function extern \"C\" void tersum_compressors(void "
           "(*add)(tersum::CompressorEntry)). If it is of another release, build it again";
  }
  if (std::string misfit = misfit_of(library); !misfit.empty()) return misfit;
  try {
    entry_point(register_compressor);
  } catch (const Error& error) {
    return error.status().message();
  } catch (const std::exception& error) {
    return std::string("its tersum_compressors() has thrown: ") + error.what();
  }
  return {};
}

void load_each(std::string_view files) {
  std::string list(files);
  std::ranges::replace(list, ',', ':');
  std::ranges::replace(list, ';', ':');
  try {
    for (const std::string_view file : split(list, ':'))
      if (!file.empty()) load_plugin(std::string(file));
  } catch (const Error& error) {
    throw Error(error.code(), std::string(kPluginsVariable) + ": " + error.status().message());
  }
}

}  // namespace

void load_plugin(const std::string& file) {
  Plugins& all = plugins();
  const std::lock_guard lock(all.mutex);
  if (all.loaded_files.contains(file)) return;  // The working directory may have changed since.
  const LoadInProgress in_progress;
  const std::size_t methods_before = compressor_entries().size();
  void* const library = open_library(file);
  const auto [known, is_new] = all.problem_of_library.try_emplace(library);
  if (is_new) known->second = add_methods(library, compressor_entries().size() != methods_before);
  if (!known->second.empty())
    throw Error(Code::InvalidArgument, "cannot load " + file + ": " + known->second);
  const std::vector<CompressorEntry> entries = compressor_entries();
  for (std::size_t i = methods_before; i < entries.size(); ++i) all.methods.insert(entries[i].name);
  all.loaded_files.insert(file);
}

void load_plugins(std::string_view files) {
  Plugins& all = plugins();
  const std::lock_guard lock(all.mutex);
  try {
    load_each(unquoted(files));
  } catch (const Error&) {
    // The caller reports it. The built-in methods stay usable, so that tersum-info can list them.
    all.has_read_environment = true;
    throw;
  }
}

void load_plugins_of_environment() {
  Plugins& all = plugins();
  if (all.has_read_environment) return;
  const std::lock_guard lock(all.mutex);
  if (all.has_read_environment || all.loads_in_progress > 0) return;
  // NOLINTNEXTLINE(concurrency-mt-unsafe): as for all settings, no thread may call setenv() now
  if (const char* const files = std::getenv(kPluginsVariable)) load_each(unquoted(files));
  all.has_read_environment = true;
}

std::string methods_of_plugins() {
  load_plugins_of_environment();
  Plugins& all = plugins();
  const std::lock_guard lock(all.mutex);
  std::string names;
  for (const std::string& method : all.methods) names += (names.empty() ? "" : ", ") + method;
  return names.empty() ? "none" : names;
}

}  // namespace tersum::compressors
