#include "src/exchange/momentum/velocities.hpp"

#include "tersum/error.hpp"

namespace tersum::runtime {

Velocities::Velocities(std::span<const Gradient> gradients, std::span<const double> momenta) try {
  for (std::size_t i = 0; i < gradients.size(); ++i) {
    if (momenta[i] != 0 && !is_floating(gradients[i].dtype))
      throw Error(Code::InvalidArgument,
                  "gradient " + gradients[i].key + " has integers, which take no momentum");
    const bool on_device = gradients[i].memory == MemoryType::Cuda;
    std::unique_ptr<ArrayPasses>& passes = on_device ? device_ : host_;
    if (!passes) passes = on_device ? passes_on_device() : passes_on_host();
    Entry& added = entries_.emplace_back(Entry{gradients[i], momenta[i], passes.get()});
    if (added.momentum == 0) continue;
    added.last = added.spare();
    added.spare();  // so that no step has to allocate
  }
} catch (const Error& error) {
  if (error.code() != Code::OutOfMemory) throw;
  std::size_t bytes = 0;
  for (std::size_t i = 0; i < gradients.size(); ++i)
    if (momenta[i] != 0) bytes += 2 * gradients[i].count * element_bytes(gradients[i].dtype);
  throw Error(Code::OutOfMemory,
              "there is no room for the " + std::to_string(bytes) +
                  " bytes of velocities that a compressor with momentum needs beside its "
                  "residuals. Use preset:lean, which keeps none (" +
                  error.status().message() + ")");
}

/// Returns a copy that holds neither the last velocity nor the marked one.
std::byte* Velocities::Entry::spare() {
  for (const Memory& copy : copies)
    if (copy.get() != last && copy.get() != marked) return copy.get();
  return copies.emplace_back(passes->allocate(bytes() + 1)).get();  // never of no bytes
}

Velocities::Entry& Velocities::entry(std::size_t index) {
  if (index < entries_.size()) return entries_[index];
  throw Error(Code::InvalidArgument, "there is no gradient with index " + std::to_string(index));
}

Velocities::Entry& Velocities::entry_with_velocity(std::size_t index) {
  Entry& found = entry(index);
  if (found.last != nullptr) return found;
  throw Error(Code::InvalidArgument,
              "gradient " + found.gradient.key + " has no momentum, and so no velocity");
}

void Velocities::subtract(std::size_t index, void* result, Stream stream) {
  Entry& one = entry(index);
  if (one.gradient.count == 0) return;
  if (result == nullptr) throw Error(Code::InvalidArgument, "result is NULL");
  if (one.last != nullptr) one.next = one.spare();
  one.passes->subtract(one.at(result), one.momentum, one.last, one.next, stream);
}

void Velocities::commit() {
  const bool overflows = host_ && (host_->has_overflow() || (device_ && device_->has_overflow()));
  for (Entry& one : entries_) {
    if (overflows || one.next == nullptr) continue;
    one.passes->copy_after_overflow(one.at(one.next), one.last);
    one.last = one.next;
  }
  rollback();
}

void Velocities::rollback() {
  for (Entry& one : entries_) one.next = nullptr;
  if (host_) host_->forget_overflow();
  if (device_) device_->forget_overflow();
}

void Velocities::mark(std::size_t index) {
  Entry& one = entry(index);
  one.marked = one.last;
}

void Velocities::return_to_mark(std::size_t index) {
  if (Entry& one = entry(index); one.marked != nullptr) one.last = one.marked;
}

void Velocities::scale(double factor) {
  for (const Entry& one : entries_) {
    if (one.last != nullptr) one.passes->multiply(one.at(one.last), factor);
    if (one.marked != nullptr && one.marked != one.last)
      one.passes->multiply(one.at(one.marked), factor);
  }
}

void Velocities::get(std::size_t index, bool marked, void* values) {
  const Entry& one = entry_with_velocity(index);
  if (one.bytes() == 0) return;
  if (values == nullptr) throw Error(Code::InvalidArgument, "values is NULL");
  one.passes->copy(values, marked && one.marked != nullptr ? one.marked : one.last, one.bytes());
}

void Velocities::set(std::size_t index, const void* values) {
  const Entry& one = entry_with_velocity(index);
  one.passes->copy(one.last, values, one.bytes());
}

}  // namespace tersum::runtime
