// The Python module behind tersum.torch.
#include <torch/python.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "_compressed/calls.hpp"
#include "backend.hpp"
#include "device_work.hpp"
#include "exchange.hpp"

namespace py = pybind11;

namespace {

template <class Class, class... Bases>
using Held = py::class_<Class, Bases..., c10::intrusive_ptr<Class>>;

std::chrono::milliseconds in_milliseconds(double seconds) {
  return std::chrono::milliseconds(static_cast<std::int64_t>(seconds * 1e3));
}

}  // namespace

PYBIND11_MODULE(TORCH_EXTENSION_NAME, module) {
  using tersum::torch::Backend;
  using tersum::torch::Exchange;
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
      .def("begin_flight_entry",
           [](Backend& backend) {
             return py::cpp_function([end = backend.flight_log()->begin_entry()](bool has_failed) {
               if (!has_failed) return end();
               const py::gil_scoped_release others_run;
               tersum::torch::run_abort_hooks(TERSUM_TIMEOUT);
             });
           })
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
  module.def("make_ticket", &tersum::torch::make_ticket, apart);
  module.def("set_blocking_wait", &tersum::torch::set_blocking_wait);
  module.def("compressed_all_gather", &tersum::torch::compressed_all_gather, apart);
  module.def("compressed_send", &tersum::torch::compressed_send, apart);
  module.def("compressed_receive", &tersum::torch::compressed_receive, apart);

  Held<Exchange>(module, "Exchange")
      .def(py::init<Backend&, const std::vector<Exchange::Gradient>&, c10::Device,
                    const std::string&, const std::string&, bool, double, bool>(),
           py::arg("backend"), py::arg("gradients"), py::arg("device"), py::arg("compressor"),
           py::arg("rules"), py::arg("sum"), py::arg("momentum"), py::arg("by_host") = false, apart)
      .def("submit", &Exchange::submit, py::arg("indices"), py::arg("gradients"), py::arg("result"),
           apart)
      .def("skip_rest", &Exchange::skip_rest, apart)
      .def("commit", &Exchange::commit, apart)
      .def("rollback", &Exchange::rollback, apart)
      .def("save", &Exchange::save, apart)
      .def("load", &Exchange::load, py::arg("saved"), apart)
      .def("scale_residuals", &Exchange::scale_residuals, py::arg("factor"), apart)
      .def("set_step", &Exchange::set_step, py::arg("step"), apart)
      .def("has_state", &Exchange::has_state)
      .def("momenta", &Exchange::momenta)
      .def("statistics", &Exchange::statistics, apart);

  // For the ctypes layer, on which sync() is built. Valid until the backend shuts down.
  module.def("communicator_of", [](const Backend& backend) {
    return reinterpret_cast<std::uintptr_t>(backend.connected());
  });

  module.def(
      "finish",
      [](double seconds) {
        tersum::torch::finish_callbacks(
            std::chrono::milliseconds(static_cast<std::int64_t>(seconds * 1e3)));
      },
      apart);
}
