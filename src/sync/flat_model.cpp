#include "src/sync/flat_model.hpp"

#include "compressors/kernels/convert.hpp"
#include "src/collectives/device_collectives.hpp"

namespace tersum::sync {

FlatModel::FlatModel(std::vector<SyncParameter> parameters, const SyncPlan& plan,
                     bool needs_gradients)
    : parameters_(std::move(parameters)), offsets_{0} {
  const bool only_gradients = plan.content == SyncContent::Gradients;
  std::vector<const void*> on_device;
  for (const SyncParameter& parameter : parameters_) {
    const auto& [data, count, dtype] = parameter.data;
    const auto refuse = [&](const std::string& what) {
      throw Error(Code::InvalidArgument, "parameter " + parameter.key + " " + what);
    };
    if (count == Elements::kUnknown) refuse("has no size: give a span, a vector or an array");
    if (count > 0 && data == nullptr)
      refuse("is null, with " + std::to_string(count) + " elements");
    if (!is_floating(dtype) || (dtype == DType::Float64 && !only_gradients))
      refuse("is " + std::string(to_string(dtype)) + ": use fp32, fp16 or bf16" +
             (dtype == DType::Float64 ? ", or the method bsp" : ""));
    if (needs_gradients && count > 0 && parameter.gradient == nullptr)
      refuse("has no gradient, and the plan averages gradients: set SyncParameter::gradient");
    if (count > 0) {
      const bool is_on_device = runtime::is_device_memory(data);
      if (is_on_device && plan.offload == SyncOffload::All)
        refuse(
            "is on a GPU, and this method takes copies in host memory: give those, or add "
            "offload=outer to diloco, streaming-diloco, sparseloco or muloco");
      if (offsets_.back() > 0 && is_on_device == on_device.empty())
        refuse("is not where those before it are: put all into host memory, or all on one GPU");
      if (is_on_device) on_device.push_back(data);
    }
    offsets_.push_back(offsets_.back() + count);
  }
  memory_ = on_device.empty() ? make_host_memory() : make_device_memory(on_device);
}

void FlatModel::read(std::span<float> values, std::size_t first) const {
  for (std::size_t done = 0; done < values.size(); ++first) {
    const auto& [data, count, dtype] = parameters_[first].data;
    compressors::to_float(dtype, data, values.data() + done, count);
    done += count;
  }
}

void FlatModel::write(std::span<const float> values, std::size_t first) const {
  for (std::size_t done = 0; done < values.size(); ++first) {
    const auto& [data, count, dtype] = parameters_[first].data;
    compressors::from_float(values.data() + done, dtype, data, count);
    done += count;
  }
}

}  // namespace tersum::sync
