// The functions that the operator calls, of TensorFlow's C interface and of Tersum's. It looks them
// up in the libraries that the process has loaded. So it is built without TensorFlow, and one
// binary serves all its releases.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <type_traits>

#include "tersum/tersum.h"

namespace tersum::tensorflow {

struct Status;
struct Tensor;
struct Definition;
struct Builder;
struct Construction;
struct Context;
struct Inference;
struct Text {
  const char* data;
  std::size_t size;
};
/// What TensorFlow's opaque callback for the end of a kernel is.
using Done = std::function<void()>;

/// The codes of TensorFlow's errors that the operator raises.
enum class Failure : int { Unknown = 2, InvalidArgument = 3, FailedPrecondition = 9 };

inline constexpr int kInt64 = 9;  ///< TensorFlow's code of that dtype

/// Each member is the function of its name with "TF_" before it.
#define TERSUM_TENSORFLOW_FUNCTIONS(X)                                                           \
  X(NewAsyncKernelBuilder, Builder*(const char*, const char*, void* (*)(Construction*),          \
                                    void (*)(void*, Context*, Done*), void (*)(void*)))          \
  X(RegisterKernelBuilder, void(const char*, Builder*, Status*))                                 \
  X(NewOpDefinitionBuilder, Definition*(const char*))                                            \
  X(OpDefinitionBuilderAddAttr, void(Definition*, const char*))                                  \
  X(OpDefinitionBuilderAddInput, void(Definition*, const char*))                                 \
  X(OpDefinitionBuilderAddOutput, void(Definition*, const char*))                                \
  X(OpDefinitionBuilderSetIsStateful, void(Definition*, bool))                                   \
  X(OpDefinitionBuilderSetShapeInferenceFunction,                                                \
    void(Definition*, void (*)(Inference*, Status*)))                                            \
  X(ShapeInferenceContextSetUnknownShape, void(Inference*, Status*))                             \
  X(RegisterOpDefinition, void(Definition*, Status*))                                            \
  X(OpKernelConstruction_GetName, Text(Construction*))                                           \
  X(OpKernelConstruction_GetAttrSize,                                                            \
    void(Construction*, const char*, std::int32_t*, std::int32_t*, Status*))                     \
  X(OpKernelConstruction_GetAttrString,                                                          \
    void(Construction*, const char*, char*, std::size_t, Status*))                               \
  X(OpKernelConstruction_GetAttrInt32, void(Construction*, const char*, std::int32_t*, Status*)) \
  X(OpKernelConstruction_GetAttrInt32List,                                                       \
    void(Construction*, const char*, std::int32_t*, int, Status*))                               \
  X(OpKernelContext_Failure, void(Context*, Status*))                                            \
  X(GetInput, void(Context*, int, Tensor**, Status*))                                            \
  X(SetOutput, void(Context*, int, const Tensor*, Status*))                                      \
  X(GetFrameId, std::uint64_t(Context*))                                                         \
  X(GetIterId, std::int64_t(Context*))                                                           \
  X(AllocateTensor, Tensor*(int, const std::int64_t*, int, std::size_t))                         \
  X(DeleteTensor, void(Tensor*))                                                                 \
  X(TensorType, int(const Tensor*))                                                              \
  X(TensorData, void*(const Tensor*))                                                            \
  X(TensorByteSize, std::size_t(const Tensor*))                                                  \
  X(NumDims, int(const Tensor*))                                                                 \
  X(Dim, std::int64_t(const Tensor*, int))                                                       \
  X(DataTypeSize, std::size_t(int))                                                              \
  X(NewStatus, Status*())                                                                        \
  X(DeleteStatus, void(Status*))                                                                 \
  X(SetStatus, void(Status*, Failure, const char*))

/// Each member is the function of its name with "tersum_" before it.
#define TERSUM_OWN_FUNCTIONS(X) \
  X(last_error)                 \
  X(named_start)                \
  X(named_join)                 \
  X(named_result)               \
  X(named_last_joined)          \
  X(work_on_complete)           \
  X(work_then)                  \
  X(work_free)

struct TensorFlow {
#define TERSUM_MEMBER(name, ...) std::add_pointer_t<__VA_ARGS__> name = nullptr;
  TERSUM_TENSORFLOW_FUNCTIONS(TERSUM_MEMBER)
#undef TERSUM_MEMBER
};

struct Library {
// NOLINTNEXTLINE(bugprone-macro-parentheses): the argument is the name that it declares.
#define TERSUM_MEMBER(name) std::add_pointer_t<decltype(tersum_##name)> name = nullptr;
  TERSUM_OWN_FUNCTIONS(TERSUM_MEMBER)
#undef TERSUM_MEMBER
};

inline TensorFlow tf;
inline Library library;

}  // namespace tersum::tensorflow
