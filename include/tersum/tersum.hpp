// Everything of the public C++ interface.
#pragma once

#if __cplusplus <= 201703L
#error "Tersum needs C++20: compile with -std=c++20, or include tersum/tersum.h, the C interface."
#else
#include "tersum/communicator.hpp"
#include "tersum/compressor.hpp"
#include "tersum/config.hpp"
#include "tersum/elastic_job.hpp"
#include "tersum/error.hpp"
#include "tersum/exchange/checkpoint.hpp"
#include "tersum/exchange/gradient.hpp"
#include "tersum/gradient_exchange.hpp"
#include "tersum/model_sync.hpp"
#include "tersum/named_calls.hpp"
#include "tersum/parameter_server.hpp"
#include "tersum/rounds.hpp"
#include "tersum/stage.hpp"
#include "tersum/types.hpp"
#include "tersum/version.hpp"
#include "tersum/work.hpp"
#endif
