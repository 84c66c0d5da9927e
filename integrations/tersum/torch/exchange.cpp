#include "exchange.hpp"

#include <c10/core/DeviceGuard.h>

#include <functional>
#include <numeric>

#include "reduction.hpp"

namespace tersum::torch {
namespace {

std::size_t count_of(const std::vector<std::size_t>& shape) {
  return std::accumulate(shape.begin(), shape.end(), std::size_t{1}, std::multiplies<>());
}

}  // namespace

Exchange::Exchange(Backend& backend, const std::vector<Gradient>& gradients, c10::Device device,
                   const std::string& compressor, const std::string& rules, bool sum,
                   double momentum, bool by_host)
    : rank_(backend.getRank()),
      flight_log_(backend.flight_log()),
      device_(device),
      timeout_(backend.getBackendOptions()->timeout),
      gradients_(gradients) {
  std::vector<tersum_gradient_t> list;
  for (const auto& [name, shape, dtype, position, owner] : gradients) {
    TORCH_CHECK(at::isFloatingType(dtype), name, ": gradients of ", dtype, " are not supported");
    tersum_gradient_t gradient{};
    gradient.key = name.c_str();
    gradient.count = count_of(shape);
    gradient.shape = shape.data();
    gradient.dimensions = shape.size();
    gradient.dtype = reduction_of(dtype, c10d::ReduceOp::AVG).dtype;
    gradient.position = position;
    gradient.on_device = is_gpu(device);
    gradient.owner = owner + 1;
    list.push_back(gradient);
  }
  tersum_exchange_options_t options = TERSUM_EXCHANGE_OPTIONS_INIT;
  if (!compressor.empty()) options.compressor = compressor.c_str();
  if (!rules.empty()) options.compressor_rules = rules.c_str();
  options.op = sum ? TERSUM_SUM : TERSUM_AVERAGE;
  options.in_place = 1;
  options.momentum = momentum;
  options.residuals_by_host = by_host;
  const c10::DeviceGuard guard(device);
  check(tersum_exchange_create(backend.connected(), list.data(), list.size(), &options,
                               &exchange_));
}

Exchange::~Exchange() {
  tersum_exchange_destroy(exchange_);
}

void Exchange::check_gradient(std::size_t index, const at::Tensor& tensor) const {
  TORCH_CHECK_VALUE(index < gradients_.size(), "there is no gradient ", index,
                    ": the exchange has ", gradients_.size());
  const auto& [name, shape, dtype, position, owner] = gradients_[index];
  TORCH_CHECK_VALUE(tensor.device() == device_, "gradient ", name, " is on ", tensor.device(),
                    ", but the exchange was made for ", device_);
  TORCH_CHECK_VALUE(tensor.scalar_type() == dtype, "gradient ", name, " is ", tensor.scalar_type(),
                    ", but the exchange was made for ", dtype);
  const auto count = static_cast<std::size_t>(tensor.numel());
  TORCH_CHECK_VALUE(count == count_of(shape), "gradient ", name, " has ", count,
                    " elements, but the exchange was made for ", count_of(shape));
  TORCH_CHECK_VALUE(tensor.layout() == at::kStrided && tensor.is_contiguous() && !tensor.is_neg(),
                    "gradient ", name, " is not a dense, contiguous tensor");
  // Subclasses and tensors whose storage was freed have a shape without the memory for it.
  const auto end = static_cast<std::size_t>(tensor.storage_offset()) + count;
  TORCH_CHECK_VALUE(count == 0 || (tensor.has_storage() && tensor.storage().data() != nullptr &&
                                   end * tensor.itemsize() <= tensor.storage().nbytes()),
                    "gradient ", name, " has no memory for its elements");
}

c10::intrusive_ptr<c10d::Work> Exchange::submit(const std::vector<std::size_t>& indices,
                                                const std::vector<at::Tensor>& gradients,
                                                const at::Tensor& result) {
  TORCH_CHECK_VALUE(indices.size() == gradients.size(), gradients.size(), " gradients came with ",
                    indices.size(), " indices");
  for (std::size_t i = 0; i < indices.size(); ++i) check_gradient(indices[i], gradients[i]);
  const std::vector<at::Tensor> results{result};
  // On GPUs, too, it is the host that waits. PyTorch gives each callback of a future another stream.
  // If those waited, they would fill all queues of the GPU, and the exchange could start no kernel.
  const auto work = c10::make_intrusive<Work>(rank_, c10d::OpType::ALLREDUCE, "tersum:exchange",
                                              results, results, ++submitted_, timeout_);
  void* const stream = device_.is_cpu() ? nullptr : handle_of(current_stream(device_));
  std::vector<tersum_submission_t> bucket;
  for (std::size_t i = 0; i < indices.size(); ++i) {
    const at::Tensor& gradient = gradients[i];
    work->keep(gradient);
    bucket.push_back({indices[i], gradient.data_ptr()});
  }
  if (!device_.is_cpu()) work->then([mark = mark_exchange()] {});
  std::vector<tersum_work_t*> parts(1);
  check(tersum_exchange_submit_bucket(exchange_, bucket.data(), bucket.size(), stream, &parts[0]));
  Work::start(work, std::move(parts));
  flight_log_->record(results, work);
  return work;
}

void Exchange::skip_rest() {
  check(tersum_exchange_skip_rest(exchange_));
}

void Exchange::commit() {
  check(tersum_exchange_commit(exchange_));
}

void Exchange::rollback() {
  check(tersum_exchange_rollback(exchange_));
}

at::Tensor Exchange::save() {
  commit();
  std::size_t bytes = 0;
  check(tersum_exchange_save(exchange_, nullptr, 0, &bytes));
  at::Tensor saved = at::empty({static_cast<std::int64_t>(bytes)}, at::kByte);
  check(tersum_exchange_save(exchange_, saved.data_ptr(), bytes, &bytes));
  return saved;
}

void Exchange::load(const std::vector<at::Tensor>& saved) {
  commit();
  std::vector<at::Tensor> flat;
  std::vector<const void*> data;
  std::vector<std::size_t> bytes;
  for (const at::Tensor& one : saved) {
    TORCH_CHECK_VALUE(one.layout() == at::kStrided && one.scalar_type() == at::kByte,
                      "the saved state of an exchange is a dense tensor of uint8");
    flat.push_back(one.cpu().contiguous());
    data.push_back(flat.back().data_ptr());
    bytes.push_back(flat.back().nbytes());
  }
  if (saved.size() == 1)
    check(tersum_exchange_load(exchange_, data[0], bytes[0]));
  else
    check(tersum_exchange_load_all(exchange_, data.data(), bytes.data(), data.size()));
}

void Exchange::scale_residuals(double factor) {
  commit();
  check(tersum_exchange_scale_residuals(exchange_, factor));
}

void Exchange::set_step(std::uint64_t step) {
  commit();
  check(tersum_exchange_set_step(exchange_, step));
}

bool Exchange::has_state() const {
  int has = 0;
  check(tersum_exchange_has_state(exchange_, &has));
  return has != 0;
}

std::vector<double> Exchange::momenta() const {
  std::vector<double> momenta(gradients_.size());
  for (std::size_t i = 0; i < momenta.size(); ++i)
    check(tersum_exchange_momentum(exchange_, i, &momenta[i]));
  return momenta;
}

std::map<std::string, std::uint64_t> Exchange::statistics() const {
  tersum_exchange_statistics_t counters{};
  counters.size = sizeof(counters);
  check(tersum_exchange_get_statistics(exchange_, &counters));
  return {{"steps", counters.steps},
          {"sent_bytes", counters.sent_bytes},
          {"link_sent_bytes", counters.link_sent_bytes},
          {"dense_bytes", counters.dense_bytes},
          {"slices", counters.slices},
          {"overdrawn_slices", counters.overdrawn_slices}};
}

}  // namespace tersum::torch
