#include "src/tools/run/io/loop.hpp"

#include <algorithm>
#include <array>
#include <utility>

#include <boost/asio/write.hpp>

namespace tersum::tools {

void Loop::wait(std::chrono::steady_clock::duration longest) {
  // Without any time, no handler would run.
  context_.run_for(std::max<decltype(longest)>(longest, std::chrono::milliseconds(1)));
  context_.restart();
}

PipeReader::PipeReader(Loop& loop, int descriptor, Receiver receive, std::function<bool()> is_held)
    : pipe_(loop.context(), descriptor),
      receive_(std::move(receive)),
      is_held_(is_held ? std::move(is_held) : [] { return false; }) {
  pipe_.non_blocking(true);
  resume();
}

void PipeReader::resume() {
  if (is_waiting_ || !pipe_.is_open() || is_held_()) return;
  is_waiting_ = true;
  // It waits and then reads, so that catch_up() never overtakes bytes that are on their way.
  pipe_.async_wait(boost::asio::posix::descriptor_base::wait_read,
                   [this](const boost::system::error_code&) {
                     if (pipe_.is_open() && !is_held_()) read();
                     is_waiting_ = false;
                     resume();
                   });
}

std::size_t PipeReader::read() {
  std::array<char, 65536> chunk;
  boost::system::error_code error;
  const std::size_t count = pipe_.read_some(boost::asio::buffer(chunk), error);
  if (count > 0) {
    receive_({chunk.data(), count});
  } else if (error != boost::asio::error::would_block) {
    close();
  }
  return count;
}

void PipeReader::close() {
  pipe_.close();
  receive_({});
}

void PipeReader::catch_up() {
  if (!pipe_.is_open()) return;
  boost::asio::posix::descriptor_base::bytes_readable held;
  pipe_.io_control(held);
  // One more read finds the end, if the writer is gone.
  for (std::size_t taken = 0; taken <= held.get();) {
    const std::size_t count = read();
    if (count == 0) return;
    taken += count;
  }
}

void PipeReader::finish() {
  catch_up();
  if (pipe_.is_open()) close();
}

void PipeWriter::add(std::string_view bytes) {
  if (!pipe_.is_open()) return;
  queued_ += bytes;
  if (is_idle()) write_next();
}

void PipeWriter::write_next() {
  writing_ = std::exchange(queued_, {});
  if (writing_.empty()) return;
  boost::asio::async_write(pipe_, boost::asio::buffer(writing_),
                           [this](const boost::system::error_code& error, std::size_t) {
                             if (error) close();
                             write_next();
                           });
}

void PipeWriter::close() {
  queued_.clear();
  pipe_.close();
}

}  // namespace tersum::tools
