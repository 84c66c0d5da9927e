// Calls of the backend whose tensors travel compressed. Their works are like those of its other
// calls. With the spec "none" any dtype travels as it is.
#pragma once

#include <ATen/ATen.h>

#include <string>

#include "../backend.hpp"

namespace tersum::torch {

/// As Backend::_allgather_base(). This rank's part of `output` is decoded, too.
Backend::Ptr compressed_all_gather(Backend& backend, const at::Tensor& output,
                                   const at::Tensor& input, const std::string& spec);

/// As Backend::send() and Backend::recv(), without a tag.
Backend::Ptr compressed_send(Backend& backend, const at::Tensor& tensor, int peer,
                             const std::string& spec);
Backend::Ptr compressed_receive(Backend& backend, const at::Tensor& tensor, int peer,
                                const std::string& spec);

}  // namespace tersum::torch
