file(GLOB_RECURSE sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cpp)
tersum_room(transport SOURCES ${sources} LIBS ucx::ucp ucx::ucs Boost::headers OpenSSL::SSL OpenSSL::Crypto Threads::Threads
  ${CMAKE_DL_LIBS})
# uct.h declares functions that base/fork.cpp declares as weak ones.
set_source_files_properties(ucx/unnamed_segments.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
tersum_control_code(tersum_transport)
set_target_properties(tersum_transport PROPERTIES UNITY_BUILD_BATCH_SIZE 64)
