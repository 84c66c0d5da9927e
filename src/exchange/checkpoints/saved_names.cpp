#include "src/exchange/checkpoints/saved_names.hpp"

#include <algorithm>
#include <array>
#include <cctype>
#include <cstring>
#include <map>
#include <mutex>
#include <set>
#include <vector>

namespace tersum::checkpoint {
namespace {

/// The wrappers that follow the names of modules, by those names without wrappers.
using Wrappers = std::map<std::string, std::string, std::less<>>;

/// Whether a component of a name ends here. A front end may append "@0" or "[0]" to the last one.
bool ends_component(std::string_view name, std::size_t at) {
  return at == name.size() ||
         (std::isalnum(static_cast<unsigned char>(name[at])) == 0 && name[at] != '_');
}

/// Returns the name without wrappers, after a dot. Notes where they stood in `found`, if given.
std::string plain_name(std::string_view name, Wrappers* found = nullptr) {
  constexpr std::array<std::string_view, 3> kWrappers{"._orig_mod", "._checkpoint_wrapped_module",
                                                      "._fsdp_wrapped_module"};
  const std::string dotted = "." + std::string(name);
  std::string plain;
  Wrappers own;
  for (std::string_view rest = dotted; !rest.empty();) {
    const auto* const wrapper = std::ranges::find_if(kWrappers, [rest](std::string_view one) {
      return rest.starts_with(one) && ends_component(rest, one.size());
    });
    const bool is_wrapper = wrapper != kWrappers.end();
    const std::string_view part = rest.substr(0, is_wrapper ? wrapper->size() : 1);
    (is_wrapper ? own[plain] : plain) += part;
    rest.remove_prefix(part.size());
  }
  if (found != nullptr) found->merge(own);
  return plain;
}

/// The inverse of plain_name().
std::string wrapped_name(std::string_view plain, const Wrappers& wrappers) {
  std::string name;
  for (std::size_t at = 0; at <= plain.size(); ++at) {
    if (ends_component(plain, at)) {
      const auto found = wrappers.find(plain.substr(0, at));
      if (found != wrappers.end()) name += found->second;
    }
    name += plain.substr(at, 1);
  }
  return name.erase(0, 1);
}

}  // namespace

PlannedNames::PlannedNames(const ExchangePlan& plan) : plan_(plan) {
  for (const PlannedGradient& gradient : plan.gradients) {
    const auto [entry, is_new] = by_plain_name_.emplace(plain_name(gradient.key), &gradient);
    if (!is_new) entry->second = nullptr;
  }
}

const PlannedGradient* PlannedNames::find(std::string_view name) const {
  if (const auto same = plan_.index.find(std::string(name)); same != plan_.index.end())
    return &plan_.gradients[same->second];
  const auto alike = by_plain_name_.find(plain_name(name));
  return alike == by_plain_name_.end() ? nullptr : alike->second;
}

void PlannedNames::rename(Saved& saved) const {
  std::map<std::string_view, Remembered> renamed;
  Wrappers wrappers;
  bool has_changed = false;
  for (const auto& [name, remembered] : saved.gradients) {
    (void)plain_name(name, &wrappers);
    const PlannedGradient* const gradient = find(name);
    const bool changes = gradient != nullptr && !saved.gradients.contains(gradient->key) &&
                         !renamed.contains(gradient->key);
    renamed[changes ? std::string_view(gradient->key) : name] = remembered;
    has_changed = has_changed || changes;
  }
  saved.gradients = std::move(renamed);
  if (!has_changed) return;
  // Gradients without state are not in the checkpoint. They had the wrappers of their modules.
  std::vector<std::string> former;
  former.reserve(plan_.gradients.size());
  for (const PlannedGradient& gradient : plan_.gradients)
    former.push_back(wrapped_name(plain_name(gradient.key), wrappers));
  const bool are_unique = std::set(former.begin(), former.end()).size() == former.size();
  if (are_unique && saved.header.plan_hash == plan_.hash_with_keys(former))
    saved.header.plan_hash = plan_.state_hash;
}

std::vector<std::string> of_other_shapes(const Saved& saved, const ExchangePlan& plan) {
  std::vector<std::string> names;
  for (const PlannedGradient& gradient : plan.gradients) {
    const auto found = saved.gradients.find(gradient.key);
    std::array<std::uint64_t, 2> arrays_and_count{};
    if (found == saved.gradients.end() || !gradient.method->traits().keeps_gradients ||
        found->second.state.size() < sizeof(arrays_and_count))
      continue;
    std::memcpy(arrays_and_count.data(), found->second.state.data(), sizeof(arrays_and_count));
    if (arrays_and_count[1] != gradient.count) names.push_back(gradient.key);
  }
  return names;
}

void warn_of_strays(const Saved& saved, const ExchangePlan& plan, const Logger& log) {
  const auto warn = [&](const std::vector<std::string>& names, const char* reason) {
    if (names.empty() || saved.header.step == 0) return;
    const std::string more =
        names.size() > 1 ? " and of " + std::to_string(names.size() - 1) + " more" : "";
    const std::string message =
        "the saved residuals of " + names.front() + more + " are dropped, because " + reason;
    static std::mutex mutex;
    static std::set<std::string> said;  // a front end may load one state into several plans
    if (const std::lock_guard lock(mutex); said.insert(message).second) log.warn(message);
  };
  std::vector<std::string> strays;
  for (const auto& [name, remembered] : saved.gradients) {
    if (!plan.index.contains(std::string(name))) strays.emplace_back(name);
  }
  warn(strays,
       "no trained parameter has such a name. To keep them, resume with the model that was saved");
  warn(of_other_shapes(saved, plan), "the parameter has another shape now");
}

}  // namespace tersum::checkpoint
