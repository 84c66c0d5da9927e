// C interface: models that are kept together.
#include <memory>

#include "src/api/c_api.hpp"
#include "src/sync/model_memory.hpp"
#include "tersum/model_sync.hpp"

struct tersum_sync {
  tersum::ModelSync sync;
};

namespace tersum::c_api {
namespace {

std::vector<SyncParameter> sync_parameters_of(const tersum_sync_parameter_t* parameters,
                                              std::size_t count) {
  if (count > 0) required(parameters, "parameters");
  std::vector<SyncParameter> result;
  for (std::size_t i = 0; i < count; ++i) {
    const tersum_sync_parameter_t& given = parameters[i];
    const std::string name = "parameters[" + std::to_string(i) + "]";
    Elements data(static_cast<float*>(given.data), given.count);
    data.dtype = dtype_of(given.dtype);
    SyncParameter& parameter = result.emplace_back(
        SyncParameter{&required(given.key, (name + ".key").c_str()), data, given.gradient});
    parameter.shape = shape_of(given, name);
  }
  return result;
}

/// Calls a function of a model sync.
template <class Sync, class Function>
int with_sync(Sync* sync, Function&& function) noexcept {
  return guarded([&] { function(required(sync, "sync").sync); });
}

}  // namespace
}  // namespace tersum::c_api

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose
using tersum::ModelSync;

int tersum_sync_takes(const char* method, int* gpu_memory, int* gradients) {
  return guarded([&] {
    const tersum::SyncPlan plan(&required(method, "method"));
    required(gradients, "gradients") =
        plan.content == tersum::SyncContent::Gradients || plan.warmup > 0;
    required(gpu_memory, "gpu_memory") =
        plan.offload != tersum::SyncOffload::All && tersum::sync::has_device_memory();
  });
}

int tersum_sync_create(tersum_comm_t* comm, const tersum_sync_parameter_t* parameters, size_t count,
                       const char* method, tersum_sync_t** sync) {
  return guarded([&] {
    auto& result = required(sync, "sync");
    const tersum::SyncPlan plan(&required(method, "method"));
    result = new tersum_sync{ModelSync(required(comm, "comm").communicator,
                                       sync_parameters_of(parameters, count), plan)};
  });
}

int tersum_sync_create_elastic(tersum_elastic_t* job, const tersum_sync_parameter_t* parameters,
                               size_t count, const char* method, tersum_sync_t** sync) {
  return guarded([&] {
    auto& result = required(sync, "sync");
    const tersum::SyncPlan plan(&required(method, "method"));
    result = new tersum_sync{
        ModelSync(required(job, "job").job, sync_parameters_of(parameters, count), plan)};
  });
}

int tersum_sync_before_update(tersum_sync_t* sync) {
  return with_sync(sync, [](ModelSync& model) { model.before_update(); });
}

int tersum_sync_after_update(tersum_sync_t* sync) {
  return with_sync(sync, [](ModelSync& model) { model.after_update(); });
}

int tersum_sync_average(tersum_sync_t* sync) {
  return with_sync(sync, [](ModelSync& model) { model.average(); });
}

int tersum_sync_needs(const tersum_sync_t* sync, int* gradients, int* parameters) {
  return with_sync(sync, [&](const ModelSync& model) {
    required(gradients, "gradients");
    required(parameters, "parameters") = model.needs_parameters() ? 1 : 0;
    *gradients = model.needs_gradients() ? 1 : 0;
  });
}

int tersum_sync_set_steps(tersum_sync_t* sync, uint64_t steps) {
  return with_sync(sync, [&](ModelSync& model) { model.set_steps(steps); });
}

int tersum_sync_set_stream(tersum_sync_t* sync, void* stream) {
  return with_sync(sync, [&](ModelSync& model) { model.set_stream({stream}); });
}

int tersum_sync_save(const tersum_sync_t* sync, void* buffer, size_t capacity, size_t* bytes) {
  return with_sync(
      sync, [&](const ModelSync& model) { copy_saved(model.save(), buffer, capacity, bytes); });
}

int tersum_sync_load(tersum_sync_t* sync, const void* data, size_t bytes) {
  return with_sync(sync, [&](ModelSync& model) {
    model.load(
        {static_cast<const std::byte*>(&required(static_cast<const std::byte*>(data), "data")),
         bytes});
  });
}

int tersum_sync_get_statistics(const tersum_sync_t* sync, tersum_sync_statistics_t* statistics) {
  return with_sync(sync, [&](const ModelSync& model) {
    auto& result = sized(required(statistics, "statistics"), "statistics");
    const tersum::SyncStatistics now = model.statistics();
    result.steps = now.steps;
    result.meetings = now.meetings;
    result.sent_bytes = now.sent_bytes;
    result.dense_bytes = now.dense_bytes;
  });
}

int tersum_sync_destroy(tersum_sync_t* sync) {
  delete sync;
  return TERSUM_OK;
}
