// A relay joins the connections of two ranks that cannot reach each other, and copies their bytes.
// The two greet each other through it, so their encryption goes from end to end.
// sockets/wire.hpp has the protocol.
#pragma once

#include <boost/asio/io_context.hpp>

#include "transport/base/hmac.hpp"
#include "transport/base/tcp_settings.hpp"

namespace tersum::transport {

/// Serves those who know the job's `key`, while `context` runs and until it is destroyed.
void start_relay(boost::asio::io_context& context, Descriptor listener, control::Bytes key,
                 const TcpSettings& settings);

}  // namespace tersum::transport
