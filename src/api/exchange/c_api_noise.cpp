// C interface: what compression does to the gradients.
#include <map>
#include <string>
#include <vector>

#include "src/api/c_api.hpp"
#include "src/base/process.hpp"
#include "src/session/session.hpp"

namespace tersum::c_api {
namespace {

QualityRecord::ByName noise_of_process() {
  QualityRecord::ByName ratios;
  for (const auto& session : process::sessions())
    if (session->usable()) ratios.merge(session->engine().counters().quality.noise());
  return ratios;
}

}  // namespace
}  // namespace tersum::c_api

int tersum_get_noise(const tersum_noise_t** noise, size_t* count) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& first = required(noise, "noise");
    auto& number = required(count, "count");
    thread_local std::map<std::string, double> ratios;
    thread_local std::vector<tersum_noise_t> entries;
    ratios = tersum::c_api::noise_of_process();
    entries.clear();
    for (const auto& [name, ratio] : ratios) entries.push_back({name.c_str(), ratio});
    first = entries.data();
    number = entries.size();
  });
}
