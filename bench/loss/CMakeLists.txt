# What hosts.py loads.
add_library(tersum_round_trip MODULE round_trip.cpp)
target_link_libraries(tersum_round_trip PRIVATE tersum_runtime tersum_options)
