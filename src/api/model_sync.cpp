#include "tersum/model_sync.hpp"

#include "src/base/rethrow.hpp"
#include "src/elastic/model_sync.hpp"
#include "src/sync/sync_state.hpp"

namespace tersum {

ModelSync::ModelSync(const Communicator& communicator, std::vector<SyncParameter> parameters,
                     const SyncPlan& plan) try {
  if (!communicator.valid())
    throw Error(Code::InvalidState, "a model sync needs a connected communicator");
  state_ = std::make_shared<SyncState>(communicator, std::move(parameters), plan);
} catch (...) {
  rethrow_as_error("a model sync cannot be made");
}

ModelSync::ModelSync(const ElasticJob& job, std::vector<SyncParameter> parameters,
                     const SyncPlan& plan) try
    : state_(elastic::make_model_sync(job.state(), std::move(parameters), plan)) {
} catch (...) {
  rethrow_as_error("a model sync cannot be made");
}

void ModelSync::before_update() try { state_->before_update(); } catch (...) {
  rethrow_as_error("before_update");
}
void ModelSync::after_update() try { state_->after_update(); } catch (...) {
  rethrow_as_error("after_update");
}
void ModelSync::average() try { state_->average(); } catch (...) {
  rethrow_as_error("average");
}
bool ModelSync::needs_gradients() const {
  return state_->needs_gradients();
}
bool ModelSync::needs_parameters() const {
  return state_->needs_parameters();
}
void ModelSync::set_steps(std::uint64_t steps) {
  state_->set_steps(steps);
}
void ModelSync::set_stream(Stream stream) {
  state_->set_stream(stream);
}
std::vector<std::byte> ModelSync::save() const try { return state_->save(); } catch (...) {
  rethrow_as_error("save");
}
void ModelSync::load(std::span<const std::byte> bytes) try { state_->load(bytes); } catch (...) {
  rethrow_as_error("load");
}
SyncStatistics ModelSync::statistics() const {
  return state_->statistics();
}

}  // namespace tersum
