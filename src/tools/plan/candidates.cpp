#include "src/tools/plan/candidates.hpp"

#include <algorithm>
#include <filesystem>

#include "src/sync/plan.hpp"
#include "src/tools/input/text_file.hpp"
#include "src/tools/plan/sync_forecast.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

constexpr std::size_t kMostEvidenceMiB = 1;

std::vector<Training> read_trainings(const std::vector<std::string>& paths,
                                     std::vector<std::string>& left_out) {
  std::vector<Training> all;
  const auto add = [&](const std::vector<Training>& some) {
    all.insert(all.end(), some.begin(), some.end());
  };
  for (const std::string& path : paths)
    add(parse_evidence(read_file(path, kMostEvidenceMiB, "give one row for each method"), path,
                       std::filesystem::path(path).filename().string()));
  if (!paths.empty()) return all;
  for (const BuiltInTable& table : built_in_tables())
    add(parse_evidence(std::string(table.text), std::string(table.path), std::string(table.task),
                       &left_out));
  return all;
}

std::vector<std::string> usual_specs(MethodKind kind) {
  // Of those that are about as good the first is advised, so those without state come first.
  if (kind == MethodKind::Compressor)
    return {"fp16",           "preset:lean",    "preset:tune",        "lean:bits=1",
            "qint:bits=8+ef", "qint:bits=4+ef", "topk:ratio=0.01+ef", "preset:small"};
  std::vector<std::string> presets;
  for (const compressors::Preset& preset : sync::presets())
    presets.push_back("preset:" + std::string(preset.name));
  return presets;
}

/// Adds the candidates of one kind.
void add_candidates(Shortlist& list, MethodKind kind, const std::vector<std::string>& named,
                    const std::vector<Training>& trainings, bool takes_from_evidence) {
  const bool is_sync = kind == MethodKind::Sync;
  std::vector<std::string> identities;
  const auto add = [&](const std::string& spec) {
    identities.push_back(identity_of(kind, spec));
    list.candidates.push_back(
        {kind, spec, !named.empty(), find_evidence(trainings, kind, spec, list.optimizer)});
  };
  if (!is_sync) add("none");
  for (const std::string& spec : named.empty() ? usual_specs(kind) : named) {
    if (is_sync ? spec == "none" : identity_of(kind, spec) == "none") continue;
    if (is_sync && !can_forecast(SyncPlan(spec)))
      throw Error(Code::InvalidArgument,
                  "--sync " + spec + ": the planner predicts only rounds of all ranks, as in " +
                      "diloco. Measure other methods with tersum-compare --sync");
    add(spec);
  }
  if (!named.empty() || !takes_from_evidence) return;
  for (const Training& training : trainings) {
    if (training.kind == kind && std::ranges::count(identities, training.identity) == 0 &&
        (!is_sync || can_forecast(SyncPlan(training.spec))) &&
        find_evidence(trainings, kind, training.spec, list.optimizer).verdict == Verdict::Trains)
      add(training.spec);
  }
}

}  // namespace

Shortlist shortlist(const Wishes& wishes, const std::string& current) {
  Shortlist list;
  const std::vector<Training> trainings = read_trainings(wishes.evidence, list.left_out);
  if (!wishes.optimizer.empty()) list.optimizer = optimizer_named(wishes.optimizer, trainings);
  // Our own tables have dozens of compressors, most of them with one seed.
  add_candidates(list, MethodKind::Compressor, wishes.compressors, trainings,
                 !wishes.evidence.empty());
  const auto is_current = [&](const Candidate& candidate) {
    return identity_of(candidate.kind, candidate.spec) == identity_of(candidate.kind, current);
  };
  if (!current.empty() && std::ranges::none_of(list.candidates, is_current))
    list.candidates.push_back(
        {MethodKind::Compressor, current, false,
         find_evidence(trainings, MethodKind::Compressor, current, list.optimizer)});
  add_candidates(list, MethodKind::Sync, wishes.syncs, trainings, true);
  return list;
}

}  // namespace tersum::tools
