#include "kernel.hpp"

#include <dlfcn.h>

#include <algorithm>
#include <cstring>

namespace tersum::tensorflow {
namespace {

const char* missing = "";  // the first function that was not found

template <class Function>
void look_up(void* handle, const char* name, Function*& function) {
  function = reinterpret_cast<Function*>(dlsym(handle, name));
  if (function == nullptr && *missing == '\0') missing = name;
}

void enrol(const Operation& operation) {
  const Owned<Status> status(tf.NewStatus());
  Definition* definition = tf.NewOpDefinitionBuilder(operation.name);
  for (const char* text : operation.attributes) tf.OpDefinitionBuilderAddAttr(definition, text);
  for (const char* text : operation.inputs) tf.OpDefinitionBuilderAddInput(definition, text);
  for (const char* text : operation.outputs) tf.OpDefinitionBuilderAddOutput(definition, text);
  // Otherwise Grappler would fold, merge or prune calls, and perhaps only on some ranks.
  tf.OpDefinitionBuilderSetIsStateful(definition, true);
  tf.OpDefinitionBuilderSetShapeInferenceFunction(definition,
                                                  tf.ShapeInferenceContextSetUnknownShape);
  tf.RegisterOpDefinition(definition, status.get());
  Builder* builder = tf.NewAsyncKernelBuilder(operation.name, "CPU", operation.create,
                                              operation.compute, operation.destroy);
  tf.RegisterKernelBuilder(operation.name, builder, status.get());
}

// tf.load_op_library() wraps the operations that are registered while it loads this library.
[[gnu::constructor]] void enrol_all() {
  void* handle = dlopen("libtensorflow_framework.so.2", RTLD_LAZY | RTLD_NOLOAD);
#define TERSUM_LOOK_UP(name, ...) look_up(handle, "TF_" #name, tf.name);
  TERSUM_TENSORFLOW_FUNCTIONS(TERSUM_LOOK_UP)
#undef TERSUM_LOOK_UP
  if (*missing != '\0') return;
  enrol(collective_operation());
  enrol(host_operation());
}

}  // namespace

void check(int code, const char* message) {
  if (code == TERSUM_OK) return;
  const std::string text = message != nullptr ? message : library.last_error();
  if (code == TERSUM_INVALID_ARGUMENT) throw KernelError(Failure::InvalidArgument, text);
  throw KernelError(code == TERSUM_MISMATCH ? Failure::FailedPrecondition : Failure::Unknown,
                    "HorovodInternalError: " + text);
}

Shape shape_of(const Tensor* tensor) {
  Shape shape;
  for (int axis = 0; axis < tf.NumDims(tensor); ++axis)
    shape.push_back(static_cast<std::size_t>(tf.Dim(tensor, axis)));
  return shape;
}

Owned<Tensor> allocate(int dtype, const Shape& shape) {
  const std::vector<std::int64_t> sizes(shape.begin(), shape.end());
  std::size_t bytes = tf.DataTypeSize(dtype);
  for (const std::size_t size : shape) bytes *= size;
  Owned<Tensor> tensor(
      tf.AllocateTensor(dtype, sizes.data(), static_cast<int>(sizes.size()), bytes));
  if (!tensor || (bytes > 0 && tf.TensorData(tensor.get()) == nullptr))
    throw KernelError(Failure::Unknown,
                      "there is no host memory for " + std::to_string(bytes) + " bytes");
  return tensor;
}

Owned<Tensor> copy_of(const void* data, int dtype, const Shape& shape) {
  Owned<Tensor> tensor = allocate(dtype, shape);
  if (const std::size_t bytes = tf.TensorByteSize(tensor.get()); bytes > 0)
    std::memcpy(tf.TensorData(tensor.get()), data, bytes);
  return tensor;
}

std::string text_attribute(Construction* node, const char* name) {
  const Owned<Status> status(tf.NewStatus());
  std::int32_t count = 0, bytes = 0;
  tf.OpKernelConstruction_GetAttrSize(node, name, &count, &bytes, status.get());
  std::string text(static_cast<std::size_t>(bytes), '\0');
  tf.OpKernelConstruction_GetAttrString(node, name, text.data(), text.size(), status.get());
  return text;
}

int int_attribute(Construction* node, const char* name) {
  const Owned<Status> status(tf.NewStatus());
  std::int32_t value = 0;
  tf.OpKernelConstruction_GetAttrInt32(node, name, &value, status.get());
  return value;
}

std::vector<std::int32_t> list_attribute(Construction* node, const char* name) {
  const Owned<Status> status(tf.NewStatus());
  std::int32_t count = 0, bytes = 0;
  tf.OpKernelConstruction_GetAttrSize(node, name, &count, &bytes, status.get());
  std::vector<std::int32_t> values(static_cast<std::size_t>(std::max(count, 0)));
  tf.OpKernelConstruction_GetAttrInt32List(node, name, values.data(), count, status.get());
  return values;
}

Owned<Tensor> Run::input(int index) const {
  const Owned<Status> status(tf.NewStatus());
  Tensor* tensor = nullptr;
  tf.GetInput(context_, index, &tensor, status.get());
  if (tensor == nullptr)
    throw KernelError(Failure::InvalidArgument, "input " + std::to_string(index) + " has no value");
  return Owned<Tensor>(tensor);
}

void Run::set_output(int index, const Tensor* tensor) const {
  const Owned<Status> status(tf.NewStatus());
  tf.SetOutput(context_, index, tensor, status.get());
}

void Run::fail(Failure failure, const char* message) const {
  const Owned<Status> status(tf.NewStatus());
  tf.SetStatus(status.get(), failure, message);
  tf.OpKernelContext_Failure(context_, status.get());
  end();
}

std::shared_ptr<ProcessSet> Job::find(int id) const {
  if (sets.empty())
    throw KernelError(Failure::Unknown,
                      "HorovodInternalError: Horovod has not been initialized; use hvd.init().");
  const auto found = sets.find(id);
  if (found == sets.end())
    throw KernelError(Failure::InvalidArgument,
                      "this rank is not in process set " + std::to_string(id) +
                          ", or that set is not registered: only its members make calls on it");
  return found->second;
}

Job& job() {
  static Job* const instance = new Job;  // Threads may use it while the process exits.
  return *instance;
}

/// Takes the handle of libtersum. Returns the name of a function that is missing there or in
/// TensorFlow, or "" if the operator can run.
TERSUM_FOR_PYTHON const char* tersum_tf_bind(void* handle) {
#define TERSUM_LOOK_UP(name) look_up(handle, "tersum_" #name, library.name);
  TERSUM_OWN_FUNCTIONS(TERSUM_LOOK_UP)
#undef TERSUM_LOOK_UP
  return missing;
}

/// Lets nodes use a process set, whose rank ranks[own] this is.
TERSUM_FOR_PYTHON void tersum_tf_add_set(int id, tersum_named_t* calls, const int* ranks,
                                         std::size_t count, std::size_t own) {
  const std::lock_guard lock(job().mutex);
  job().sets[id] = std::make_shared<ProcessSet>(ProcessSet{calls, {ranks, ranks + count}, own, {}});
}

/// No call starts on the set after it has returned.
TERSUM_FOR_PYTHON void tersum_tf_remove_set(int id) {
  const std::lock_guard lock(job().mutex);
  job().sets.erase(id);
}

}  // namespace tersum::tensorflow
