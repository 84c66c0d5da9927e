// Chooses what a recorded job should change.
#pragma once

#include "src/tools/plan/candidates.hpp"
#include "src/tools/plan/job_model.hpp"
#include "src/tools/plan/report.hpp"

namespace tersum::tools {

/// Returns the lossless changes that shorten the job's step. They come before any lossy one.
LosslessChanges lossless_changes(const JobModel& model, bool is_on_recorded_network, bool on_gpus);

/// Fills the report's job, forecasts and ranking. The sync methods in `list` have their step times.
void advise_job(Report& report, const JobModel& model, JobReport job, Shortlist list,
                const Config& config);

}  // namespace tersum::tools
