// The Python module behind the backend "tersum".
#include <torch/python.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "backend.hpp"
#include "call.hpp"
#include "device_work.hpp"

namespace py = pybind11;

namespace {

template <class Class, class... Bases>
using Held = py::class_<Class, Bases..., c10::intrusive_ptr<Class>>;

std::chrono::milliseconds in_milliseconds(double seconds) {
  return std::chrono::milliseconds(static_cast<std::int64_t>(seconds * 1e3));
}

/// What mark_exchange() gives.
struct ExchangeMark {
  std::shared_ptr<const void> mark;

  /// A copy lives until the tersum_work_t at this address has ended.
  void keep_until(std::uintptr_t work) const {
    const auto drop = [](void* copy, int, const char*) { delete static_cast<ExchangeMark*>(copy); };
    auto copy = std::make_unique<ExchangeMark>(*this);
    tersum::torch::check(
        tersum_work_on_complete(reinterpret_cast<tersum_work_t*>(work), drop, copy.get()));
    (void)copy.release();
  }
};

}  // namespace

PYBIND11_MODULE(TORCH_EXTENSION_NAME, module) {
  using tersum::torch::Backend;
  using tersum::torch::Settings;
  py::module_::import("torch.distributed");  // knows the classes below
  const auto apart = py::call_guard<py::gil_scoped_release>();

  Held<Backend, c10d::Backend>(module, "Backend")
      .def(py::init([](const py::function& meet, int rank, int size, double seconds,
                       const std::vector<int>& ranks, const std::string& name,
                       const std::optional<Backend::StorePtr>& store) {
             const auto settings = [&] {
               const py::gil_scoped_acquire python;
               return meet().cast<Settings>();
             };
             const py::gil_scoped_release others_run;
             return c10::make_intrusive<Backend>(settings, rank, size, in_milliseconds(seconds),
                                                 ranks, name, store.value_or(Backend::StorePtr()));
           }),
           py::arg("meet"), py::arg("rank"), py::arg("size"), py::arg("timeout"), py::arg("ranks"),
           py::arg("name"), py::arg("store") = py::none())
      .def_static(
          "reconfigurable",
          [](const Settings& settings, int rank, int size, double seconds, const std::string& name,
             const Backend::StorePtr& store) {
            return Backend::reconfigurable(settings, rank, size, in_milliseconds(seconds), name,
                                           store);
          })
      .def_static(
          "standalone",
          [](const Settings& settings, int rank, int size, double seconds,
             const std::string& name) {
            const py::gil_scoped_release others_run;
            return Backend::standalone(settings, rank, size, in_milliseconds(seconds), name);
          })
      .def_property_readonly("epoch", &Backend::epoch)
      // PyTorch binds get_error() for all backends only in its later releases.
      .def("has_failed",
           [](Backend& backend) { return backend.getError() != c10d::ErrorType::SUCCESS; })
      // With device_id=, PyTorch calls it on the ranks that a new group leaves out.
      .def("perform_nocolor_split", [](const Backend&, c10::Device) {});
  Backend::meet_survivors_with([](const Backend::StorePtr& store, int rank, int size,
                                  std::chrono::milliseconds timeout, const std::string& subgroup) {
    const py::gil_scoped_acquire python;
    const double seconds = std::chrono::duration<double>(timeout).count();
    return py::module_::import("tersum.torch._rendezvous")
        .attr("meet_anywhere")(store, rank, size, seconds, subgroup)
        .cast<Settings>();
  });
  module.def("set_blocking_wait", &tersum::torch::set_blocking_wait);
  module.def("set_exact_sums", &tersum::torch::set_exact_sums);

  py::class_<ExchangeMark>(module, "ExchangeMark").def("keep_until", &ExchangeMark::keep_until);
  module.def(
      "mark_exchange", [] { return ExchangeMark{tersum::torch::mark_exchange()}; }, apart);

  // For the ctypes layer, on which all else is built. Valid until the backend shuts down.
  module.def("communicator_of", [](const Backend& backend) {
    return reinterpret_cast<std::uintptr_t>(backend.connected());
  });

  module.def("ranks_of", &Backend::ranks);
  module.def(
      "write_flight_recorder", [] { tersum::torch::run_abort_hooks(TERSUM_TIMEOUT); }, apart);

  module.def(
      "finish",
      [](double seconds) {
        tersum::torch::finish_callbacks(
            std::chrono::milliseconds(static_cast<std::int64_t>(seconds * 1e3)));
      },
      apart);
}
